name: disk-loss
description: A region loses its disk, and returns empty as a new member.
steady_state: {seconds: 8, error_rate: 0}
faults:
  - {action: wipe, region: follower, seconds: 25}
objectives:
  pull_rto_seconds: 20  # Both times include a DNS TTL of 10 s.
  push_rto_seconds: 25
  rpo_seconds: 5
  lost_tags: 0
  error_rate: 0.15
  failback_seconds: 60
abort: {pull_outage_seconds: 40, push_outage_seconds: 60}
