name: slow-link
description: The round trips between one region and the others take 300 ms longer.
steady_state: {seconds: 8, error_rate: 0}
faults:
  - {action: delay, region: follower, delay_ms: 300, seconds: 15}
objectives:
  pull_rto_seconds: 5
  push_rto_seconds: 10
  lost_tags: 0
  unavailable_blobs: 0
  error_rate: 0
  failback_seconds: 60
abort: {pull_outage_seconds: 30, push_outage_seconds: 60}
