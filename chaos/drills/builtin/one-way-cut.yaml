name: one-way-cut
description: The packets from the leader's region to one other region are lost, while those in the other direction arrive.
steady_state: {seconds: 8, error_rate: 0}
faults:
  - action: cut-one-way
    region: follower
    seconds: 45
    doctor:
      says: ["to {region} are lost, while those from {region} arrive"]
      never_says: [is hung, no quorum, may have a quorum, cannot reach each other]
objectives:
  pull_rto_seconds: 20
  push_rto_seconds: 40  # The region leaves DNS after 15 s without a leader, and the TTL is 10 s.
  lost_tags: 0
  error_rate: 0.15
  failback_seconds: 60
abort: {pull_outage_seconds: 40, push_outage_seconds: 60}
