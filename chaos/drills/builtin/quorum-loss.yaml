name: quorum-loss
description: Most voters fail at once. Pulls must continue, and pushes must resume when the voters return.
steady_state: {seconds: 8, error_rate: 0}
faults:
  - {action: kill, region: majority, seconds: 15}
objectives:
  pull_rto_seconds: 12
  push_rto_seconds: 60
  lost_tags: 0
  failback_seconds: 60
abort: {pull_outage_seconds: 30, push_outage_seconds: 90}
