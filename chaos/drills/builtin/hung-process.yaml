name: hung-process
description: The leader's metadata server hangs. Its supervisor must replace it.
steady_state: {seconds: 8, error_rate: 0}
faults:
  - {action: hang, process: metadata, region: leader, seconds: 35}
objectives:
  pull_rto_seconds: 10
  push_rto_seconds: 30
  diagnosis_seconds: 15
  repair_seconds: 30
  lost_tags: 0
  unavailable_blobs: 0
  error_rate: 0.15
  failback_seconds: 60
abort: {pull_outage_seconds: 40, push_outage_seconds: 60}
