name: quorum-loss
description: Most voters fail at once. Pulls must continue, and pushes must resume when the voters return.
steady_state: {seconds: 8, error_rate: 0}
faults:
  - {action: kill, region: majority, seconds: 25}
objectives:
  pull_rto_seconds: 22  # This includes a DNS TTL of 10 s.
  push_rto_seconds: 70
  lost_tags: 0
  failback_seconds: 60
abort: {pull_outage_seconds: 40, push_outage_seconds: 100}
