name: distant-region
description: A region without the leader is 900 ms away from the others.
steady_state: {seconds: 8, error_rate: 0}
faults:
  - action: distance
    region: follower
    delay_ms: 900
    seconds: 30
    doctor:
      says: ["{region} is slow to reach"]
      never_says: [is hung, no quorum, cannot reach]
objectives:
  pull_rto_seconds: 10
  push_rto_seconds: 20
  lost_tags: 0
  unavailable_blobs: 0
  error_rate: 0.05
  failback_seconds: 60
abort: {pull_outage_seconds: 40, push_outage_seconds: 60}
layer_bytes: 16384  # The probes would otherwise queue up behind the slow start of each connection.
