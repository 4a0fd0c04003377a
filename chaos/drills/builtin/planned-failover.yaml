name: planned-failover
description: The leader's region is drained for maintenance, and then returns.
steady_state: {seconds: 8, error_rate: 0}
faults:
  - {action: drain, region: leader, seconds: 5}
objectives:
  pull_rto_seconds: 3
  push_rto_seconds: 5
  lost_tags: 0
  unavailable_blobs: 0
  error_rate: 0
  failback_seconds: 60
abort: {pull_outage_seconds: 30, push_outage_seconds: 60}
