name: rolling-restart
description: Each region in turn is drained, stopped and started.
steady_state: {seconds: 8, error_rate: 0}
faults:
  - {action: restart, region: each, seconds: 2}
objectives:
  pull_rto_seconds: 3
  push_rto_seconds: 5
  lost_tags: 0
  unavailable_blobs: 0
  error_rate: 0
  failback_seconds: 60
abort: {pull_outage_seconds: 30, push_outage_seconds: 60}
