# Prometheus alert rules for Meridian. They expect the label job="meridian" on the nodes of one cluster.
# docs.example.com/meridian is a placeholder for the address of your copy of the docs. See docs/how-to/monitor.md.
groups:
  - name: meridian-cluster
    rules:
      - alert: MeridianNodeDown
        expr: up{job="meridian"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A node is down.
          description: Prometheus has not been able to scrape {{ $labels.instance }} for 5 minutes.
          runbook_url: https://docs.example.com/meridian/reference/alerts/#meridiannodedown
      - alert: MeridianNoMetrics
        expr: absent(up{job="meridian"} == 1)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: No node can be scraped.
          description: All nodes are down, or Prometheus has no targets with the job label meridian.
          runbook_url: https://docs.example.com/meridian/reference/alerts/#meridiannometrics
      - alert: MeridianNodeNotReady
        expr: up{job="meridian"} == 1 unless on (job, instance) meridian_caught_up == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A node runs but is not caught up.
          description: "{{ $labels.instance }} cannot confirm that it has applied all writes."
          runbook_url: https://docs.example.com/meridian/reference/alerts/#meridiannodenotready
      - alert: MeridianStoreRefused
        expr: meridian_store_refused{job="meridian"} == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: The blob store of a node belongs to another cluster.
          description: "{{ $labels.instance }} serves nothing. It may have started with an empty or wrong volume."
          runbook_url: https://docs.example.com/meridian/reference/alerts/#meridianstorerefused
      - alert: MeridianNoQuorum
        expr: |
          max by (job) (meridian_build_info{job="meridian", cluster_id!=""})
            unless on (job) (meridian_caught_up == 1 or meridian_health_check{check="cluster", state="ok"} == 1)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: The cluster has no quorum.
          description: None of the scraped members can reach a leader, so they reject pushes.
          runbook_url: https://docs.example.com/meridian/reference/alerts/#meridiannoquorum
      - alert: MeridianNoFailureTolerance
        expr: |
          max by (job) (meridian_tolerated_failures{job="meridian"}
            and meridian_is_leader == 1 and meridian_voters > 2) == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: One more voter failure would stop writes.
          description: The leader can reach only a bare majority of the voters.
          runbook_url: https://docs.example.com/meridian/reference/alerts/#meridiannofailuretolerance
      - alert: MeridianPeerUnreachable
        expr: count by (job, member) (meridian_peer_reachable{job="meridian"} == 0)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A member is unreachable from other members.
          description: The peer API of {{ $labels.member }} is unreachable from {{ $value }} of the members.
          runbook_url: https://docs.example.com/meridian/reference/alerts/#meridianpeerunreachable
      - alert: MeridianMemberHalted
        expr: meridian_alarm{job="meridian"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: A member has halted.
          description: "{{ $labels.instance }} refuses clients because of the alarm {{ $labels.kind }}."
          runbook_url: https://docs.example.com/meridian/reference/alerts/#meridianmemberhalted
      - alert: MeridianMembersDisagree
        expr: meridian_hashes_disagree{job="meridian"} == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Members have different metadata.
          description: The log or state of {{ $labels.instance }} differs from a voter's, and no majority agrees.
          runbook_url: https://docs.example.com/meridian/reference/alerts/#meridianmembersdisagree
      - alert: MeridianStateDamaged
        expr: meridian_health_check{job="meridian", check="state", state!="ok"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The database of a node is damaged, or had to be repaired.
          description: The disk or the memory of {{ $labels.instance }} may be faulty. Run meridian doctor.
          runbook_url: https://docs.example.com/meridian/reference/alerts/#meridianstatedamaged
      - alert: MeridianClockSkew
        expr: |
          max by (job, instance) (meridian_health_check{job="meridian", check="clock", state!="ok"} == 1
            or abs(meridian_clock_timestamp_seconds{job="meridian"} - timestamp(meridian_clock_timestamp_seconds)) > 30)
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The clock of a node is wrong.
          description: The clock of {{ $labels.instance }} differs from those of the other members or of Prometheus.
          runbook_url: https://docs.example.com/meridian/reference/alerts/#meridianclockskew
      - alert: MeridianProcessFailing
        expr: |
          meridian_health_check{job="meridian", check=~"supervisor|gateways|metadata|replicator|maintenance|peer_api",
            state!="ok"} == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: A process is hung, cannot start, or was replaced after it hung.
          description: The {{ $labels.check }} check of {{ $labels.instance }} does not pass. Run meridian doctor.
          runbook_url: https://docs.example.com/meridian/reference/alerts/#meridianprocessfailing
      - alert: MeridianProcessRestarting
        expr: increase(meridian_process_restarts_total{job="meridian"}[15m]) > 2
        labels: {severity: warning}
        annotations:
          summary: A process keeps dying.
          description: The {{ $labels.process }} process of {{ $labels.instance }} was restarted repeatedly.
          runbook_url: https://docs.example.com/meridian/reference/alerts/#meridianprocessrestarting
      - alert: MeridianControllerFailing
        expr: |
          increase(meridian_controller_failures_total{job="meridian"}[10m]) > 1
            or increase(meridian_controller_missed_events_total{job="meridian"}[1h]) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: A background job keeps failing or has missed events.
          description: The controller {{ $labels.controller }} on {{ $labels.instance }} is not working.
          runbook_url: https://docs.example.com/meridian/reference/alerts/#meridiancontrollerfailing
      - alert: MeridianHistoryFull
        expr: max by (job) (meridian_history_usage_ratio{job="meridian"}) > 0.6
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The event history is nearly full.
          description: The projects that make the most changes are slowed down, or will be soon.
          runbook_url: https://docs.example.com/meridian/reference/alerts/#meridianhistoryfull
      - alert: MeridianVersionSkew
        expr: count by (job) (count by (job, release) (meridian_build_info{job="meridian"})) > 1
        for: 6h
        labels: {severity: warning}
        annotations:
          summary: The nodes run different releases.
          description: The nodes have been running {{ $value }} different releases for 6 hours.
          runbook_url: https://docs.example.com/meridian/reference/alerts/#meridianversionskew
      - alert: MeridianCertificateExpiring
        expr: |
          label_replace(meridian_certificate_expiry_timestamp_seconds{job="meridian"}, "certificate", "member", "", "")
            - time() < 14 * 86400
          or label_replace(
            meridian_registry_certificate_expiry_timestamp_seconds{job="meridian"}, "certificate", "registry", "", ""
          ) - time() < 14 * 86400
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: A certificate expires within 14 days.
          description: The {{ $labels.certificate }} certificate of {{ $labels.instance }} must be renewed.
          runbook_url: https://docs.example.com/meridian/reference/alerts/#meridiancertificateexpiring
  - name: meridian-requests
    rules:
      - alert: MeridianRequestErrors
        expr: |
          sum by (job, instance) (rate(meridian_http_requests_total{job="meridian", status=~"5..",
            route=~"base|token|catalog|manifest|blob|uploads?|tags|referrers"}[5m]))
          / sum by (job, instance) (rate(meridian_http_requests_total{job="meridian",
            route=~"base|token|catalog|manifest|blob|uploads?|tags|referrers"}[5m])) > 0.05
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: Pulls or pushes are failing.
          description: "{{ $value | humanizePercentage }} of the requests to {{ $labels.instance }} get a 5xx status."
          runbook_url: https://docs.example.com/meridian/reference/alerts/#meridianrequesterrors
      - alert: MeridianPullsSlow
        expr: |
          histogram_quantile(0.9, sum by (job, instance, le) (
            rate(meridian_http_request_seconds_bucket{job="meridian", route="manifest", method=~"GET|HEAD"}[5m]))) > 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Manifest pulls are slow.
          description: More than 10% of the manifest pulls from {{ $labels.instance }} take over 1 s.
          runbook_url: https://docs.example.com/meridian/reference/alerts/#meridianpullsslow
      - alert: MeridianWritesSlow
        expr: histogram_quantile(0.9, rate(meridian_log_append_seconds_bucket{job="meridian"}[5m])) > 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Writes are slow to commit.
          description: More than 10% of the writes through {{ $labels.instance }} take over 1 s to commit.
          runbook_url: https://docs.example.com/meridian/reference/alerts/#meridianwritesslow
      - alert: MeridianAuditRecordsDropped
        expr: increase(meridian_audit_dropped_records_total{job="meridian"}[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: Audit records are being lost.
          description: "{{ $labels.instance }} could not write some audit records to its disk."
          runbook_url: https://docs.example.com/meridian/reference/alerts/#meridianauditrecordsdropped
  - name: meridian-storage
    rules:
      - alert: MeridianStoreFailing
        expr: meridian_health_check{job="meridian", check="store", state=~"degraded|failed"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The blob store of a node is down, hanging or very slow.
          description: "{{ $labels.instance }} rejects pushes, and may have to stream layers from other regions."
          runbook_url: https://docs.example.com/meridian/reference/alerts/#meridianstorefailing
      - alert: MeridianDiskLow
        expr: meridian_store_free_bytes{job="meridian"} / meridian_store_size_bytes < 0.1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: A disk is more than 90% full.
          description: The data disk of {{ $labels.instance }} has {{ $value | humanizePercentage }} free space.
          runbook_url: https://docs.example.com/meridian/reference/alerts/#meridiandisklow
      - alert: MeridianDiskFull
        expr: meridian_health_check{job="meridian", check="disk", state=~"degraded|failed"} == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: A node rejects uploads for lack of space.
          description: The data disk of {{ $labels.instance }} is below its reserve, or cannot be written.
          runbook_url: https://docs.example.com/meridian/reference/alerts/#meridiandiskfull
      - alert: MeridianBucketErrors
        expr: |
          sum by (job, instance) (rate(meridian_s3_requests_total{job="meridian", status!~"ok|404|412"}[5m]))
          / sum by (job, instance) (rate(meridian_s3_requests_total{job="meridian"}[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Requests to the bucket are failing.
          description: "{{ $value | humanizePercentage }} of the bucket requests of {{ $labels.instance }} fail."
          runbook_url: https://docs.example.com/meridian/reference/alerts/#meridianbucketerrors
      - alert: MeridianCorruptBlobs
        expr: increase(meridian_corrupt_blobs_total{job="meridian"}[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: A disk has damaged a blob.
          description: "{{ $labels.instance }} has quarantined a corrupt blob in the last hour."
          runbook_url: https://docs.example.com/meridian/reference/alerts/#meridiancorruptblobs
      - alert: MeridianWebhookFailing
        expr: max by (job, webhook) (meridian_webhook_failing_seconds{job="meridian"}) > 600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A webhook is not receiving events.
          description: Every attempt to send the next event to the webhook {{ $labels.webhook }} has failed.
          runbook_url: https://docs.example.com/meridian/reference/alerts/#meridianwebhookfailing
      - alert: MeridianMirrorFailing
        expr: max by (job, mirror) (meridian_mirror_failing_seconds{job="meridian"}) > 600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Images are not reaching another registry.
          description: The mirror {{ $labels.mirror }} keeps failing to copy one or more images.
          runbook_url: https://docs.example.com/meridian/reference/alerts/#meridianmirrorfailing
      - alert: MeridianUnusualActivity
        expr: |
          sum by (job, signal) (
            increase(meridian_unusual_activity_total{job="meridian", signal!~"new-network|new-region"}[15m])
          ) > 0
        labels: {severity: warning}
        annotations:
          summary: A principal did something unusual.
          description: The cluster has reported {{ $labels.signal }}. The command meridian audit anomalies shows the reason.
          runbook_url: https://docs.example.com/meridian/reference/alerts/#meridianunusualactivity
      - alert: MeridianAdvisorySourceFailing
        expr: max by (job, source) (meridian_advisory_source_failures{job="meridian"}) > 0
        for: 2h
        labels: {severity: warning}
        annotations:
          summary: A source of advisories cannot be synced.
          description: Every attempt to sync the source {{ $labels.source }} has failed for two hours.
          runbook_url: https://docs.example.com/meridian/reference/alerts/#meridianadvisorysourcefailing
      - alert: MeridianAdvisoryMatchingFailing
        expr: max by (job) (meridian_advisory_matching_failures{job="meridian"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Packages cannot be matched against the advisories.
          description: Findings are out of date, and new images may have none.
          runbook_url: https://docs.example.com/meridian/reference/alerts/#meridianadvisorymatchingfailing
      - alert: MeridianScansStalled
        expr: max by (job) (meridian_scan_oldest_job_seconds{job="meridian"}) > 3600
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A scan or a signature check does not finish.
          description: A job for a push or a request has been unfinished for more than an hour.
          runbook_url: https://docs.example.com/meridian/reference/alerts/#meridianscansstalled
      - alert: MeridianBackupFailed
        expr: max by (job, schedule) (meridian_backup_last_run_failed{job="meridian"}) == 1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: A scheduled backup has failed.
          description: The last run of the schedule {{ $labels.schedule }} failed or lacks some blobs.
          runbook_url: https://docs.example.com/meridian/reference/alerts/#meridianbackupfailed
      - alert: MeridianBackupOverdue
        expr: |
          max by (job, schedule) (abs(time() - meridian_backup_last_success_timestamp_seconds{job="meridian"})
            > 2 * meridian_backup_interval_seconds)
        for: 3h
        labels: {severity: critical}
        annotations:
          summary: There is no recent backup.
          description: The schedule {{ $labels.schedule }} has had no successful backup for two intervals.
          runbook_url: https://docs.example.com/meridian/reference/alerts/#meridianbackupoverdue
      - alert: MeridianRetentionHeld
        expr: max by (job, policy) (meridian_retention_held{job="meridian"}) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A retention run needs confirmation.
          description: The policy {{ $labels.policy }} would remove an unusual share of a repository.
          runbook_url: https://docs.example.com/meridian/reference/alerts/#meridianretentionheld
      - alert: MeridianQuotaNearlyFull
        expr: |
          max by (job, quota) (
            meridian_quota_used_bytes{job="meridian"} / (meridian_quota_limit_bytes > 0) > 0.9
            or meridian_quota_used_tags{job="meridian"} / (meridian_quota_limit_tags > 0) > 0.9
            or meridian_quota_used_repositories{job="meridian"} / (meridian_quota_limit_repositories > 0) > 0.9
            or meridian_quota_used_metadata_bytes{job="meridian"} / (meridian_quota_limit_metadata_bytes > 0) > 0.9
            or meridian_quota_used_deleted_bytes{job="meridian"} / (meridian_quota_limit_deleted_bytes > 0) > 0.9
          )
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: A quota is nearly full.
          description: The quota {{ $labels.quota }} is at {{ $value | humanizePercentage }} of a limit.
          runbook_url: https://docs.example.com/meridian/reference/alerts/#meridianquotanearlyfull
  - name: meridian-replication
    rules:
      - alert: MeridianBlobsLost
        expr: max by (job) (meridian_lost_blobs{job="meridian"}) > 0
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: Some images cannot be pulled.
          description: No reachable member has a copy of some blobs.
          runbook_url: https://docs.example.com/meridian/reference/alerts/#meridianblobslost
      - alert: MeridianSingleCopyBlobs
        expr: |
          sum by (job) (increase(meridian_copy_timeouts_total{job="meridian"}[15m])) > 0
            and max by (job) (meridian_single_copy_bytes) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: Blobs are not getting their second copy.
          description: Copies to other regions keep timing out, so the loss of one region would lose images.
          runbook_url: https://docs.example.com/meridian/reference/alerts/#meridiansinglecopyblobs
      - alert: MeridianReplicationBacklog
        expr: meridian_policy_backlog_age_seconds{job="meridian"} > 3600
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Replication is stuck or far behind.
          description: "{{ $labels.instance }} has been missing a required blob for {{ $value | humanizeDuration }}."
          runbook_url: https://docs.example.com/meridian/reference/alerts/#meridianreplicationbacklog
      - alert: MeridianReplicationSloBurn
        expr: |
          meridian_policy_slo_burn_rate{job="meridian"} > 14
            and ignoring (outcome) increase(meridian_policy_images_total{outcome="late"}[1h]) >= 5
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: A replication SLO's monthly error budget will last at most two days.
          description: Images of the rule {{ $labels.rule }} reach {{ $labels.instance }} too late.
          runbook_url: https://docs.example.com/meridian/reference/alerts/#meridianreplicationsloburn
      - alert: MeridianReplicationSloBurn
        expr: meridian_policy_slo_burn_rate{job="meridian"} > 1
        for: 1d
        labels: {severity: warning}
        annotations:
          summary: A replication SLO has been missed for a day.
          description: Images of the rule {{ $labels.rule }} reach {{ $labels.instance }} too late.
          runbook_url: https://docs.example.com/meridian/reference/alerts/#meridianreplicationsloburn
