name: clock-jump
description: The leader's clock jumps a day ahead. No request may fail, and the region must leave DNS.
steady_state: {seconds: 8, error_rate: 0}
faults:
  - {action: clock-jump, offset_seconds: 86400, region: leader, seconds: 30}
objectives:
  pull_rto_seconds: 3
  push_rto_seconds: 5
  diagnosis_seconds: 15
  reroute_seconds: 30  # This includes a DNS TTL of 10 s.
  lost_tags: 0
  unavailable_blobs: 0
  error_rate: 0
  failback_seconds: 60
abort: {pull_outage_seconds: 40, push_outage_seconds: 60}
