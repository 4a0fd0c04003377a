name: restore
description: The cluster is backed up, and the clients move to a temporary node that is restored from the backup.
steady_state: {seconds: 8, error_rate: 0}
faults:
  - {action: restore, region: leader, seconds: 3}
objectives:
  pull_rto_seconds: 60
  push_rto_seconds: 60
  rpo_seconds: 120
  lost_tags: null  # The pushes after the backup are lost.
  lost_blobs: null
abort: {pull_outage_seconds: 300, push_outage_seconds: 300}
