name: disk-full
description: The leader's disk is full. Pulls must continue, and the region must leave DNS.
steady_state: {seconds: 8, error_rate: 0}
faults:
  - {action: disk-full, region: leader, seconds: 30}
objectives:
  failed_pulls: 0
  pull_rto_seconds: 10
  push_rto_seconds: 30
  diagnosis_seconds: 15
  reroute_seconds: 30  # This includes a DNS TTL of 10 s.
  lost_tags: 0
  unavailable_blobs: 0
  error_rate: 0.15
  failback_seconds: 60
abort: {pull_outage_seconds: 40, push_outage_seconds: 60}
