name: silent-region
description: The leader's region stops responding, but refuses no connection.
steady_state: {seconds: 8, error_rate: 0}
faults:
  - {action: silence, region: leader, seconds: 25}
objectives:
  pull_rto_seconds: 20  # The times include a DNS TTL of 10 s.
  push_rto_seconds: 25
  diagnosis_seconds: 15
  reroute_seconds: 20
  rpo_seconds: 5
  lost_tags: 0
  error_rate: 0.15
  failback_seconds: 60
abort: {pull_outage_seconds: 40, push_outage_seconds: 60}
