name: partition
description: The leader's region loses its links to the other regions, while clients can still reach it.
steady_state: {seconds: 8, error_rate: 0}
faults:
  - {action: isolate, region: leader, seconds: 20}
objectives:
  pull_rto_seconds: 10
  push_rto_seconds: 15
  rpo_seconds: 5
  lost_tags: 0
  error_rate: 0.15
  failback_seconds: 60
abort: {pull_outage_seconds: 30, push_outage_seconds: 60}
