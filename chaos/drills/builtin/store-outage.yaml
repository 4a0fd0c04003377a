name: store-outage
description: A region's blob store fails. Pulls must continue, and the region must leave DNS.
steady_state: {seconds: 8, error_rate: 0}
faults:
  - {action: store-outage, region: follower, seconds: 30}
objectives:
  failed_pulls: 0
  pull_rto_seconds: 5
  push_rto_seconds: 30
  diagnosis_seconds: 15
  reroute_seconds: 30  # This includes a DNS TTL of 10 s.
  rpo_seconds: 5
  lost_tags: 0
  error_rate: 0.15
  failback_seconds: 60
abort: {pull_outage_seconds: 40, push_outage_seconds: 60}
