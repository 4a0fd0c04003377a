name: data-center-loss
description: One of two data centers beside a witness fails. By default, it is the leader's.
steady_state: {seconds: 8, error_rate: 0}
faults:
  - {action: kill, region: leader, seconds: 25}
objectives:
  pull_rto_seconds: 20  # Both times include a DNS TTL of 10 s.
  push_rto_seconds: 25
  rpo_seconds: 5
  lost_tags: 0
  error_rate: 0.3  # With two data centers, the fault affects half of the clients.
  failback_seconds: 60
abort: {pull_outage_seconds: 40, push_outage_seconds: 60}
