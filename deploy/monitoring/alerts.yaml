# Prometheus rules for Meridian. They expect the label job="meridian" on the nodes of one cluster.
# docs.example.com/meridian is a placeholder for the address of your copy of the docs. See docs/how-to/monitor.md.
groups:
  - name: meridian-records
    rules:
      # The share of each region's pull requests, and of its push requests, that should not get a 5xx status.
      - record: meridian:availability:objective
        expr: vector(0.999)
        labels: {job: meridian}
      - record: meridian:responses:rate2m
        expr: |
          sum by (job, region, requests, status) (
            (
              label_replace(
                rate(meridian_http_requests_total{job="meridian", route=~"uploads?"}[2m])
                or rate(meridian_http_requests_total{job="meridian", route=~"manifest|blob", method=~"PUT|DELETE"}[2m]),
                "requests", "pushes", "", "")
              or ignoring (requests) label_replace(
                rate(meridian_http_requests_total{job="meridian",
                  route=~"base|token|catalog|manifest|blob|tags|referrers"}[2m]),
                "requests", "pulls", "", "")
            )
            * on (job, instance) group_left (region)
              topk by (job, instance) (1, meridian_build_info{job="meridian"})
          )
      - record: meridian:requests:rate2m
        expr: sum without (status) (meridian:responses:rate2m)
      - record: meridian:request_errors:rate2m
        expr: sum without (status) (meridian:responses:rate2m{status=~"5.."})
      # A burn rate is the share of failed requests, divided by the share that the objective allows.
      - record: meridian:error_budget:burn_rate2m
        expr: |
          meridian:request_errors:rate2m / (meridian:requests:rate2m > 0)
            / on (job) group_left () (1 - meridian:availability:objective)
      - record: meridian:error_budget:burn_rate30m
        expr: |
          sum_over_time(meridian:request_errors:rate2m[30m]) / (sum_over_time(meridian:requests:rate2m[30m]) > 0)
            / on (job) group_left () (1 - meridian:availability:objective)
      - record: meridian:error_budget:burn_rate1h
        expr: |
          sum_over_time(meridian:request_errors:rate2m[1h]) / (sum_over_time(meridian:requests:rate2m[1h]) > 0)
            / on (job) group_left () (1 - meridian:availability:objective)
      - record: meridian:error_budget:burn_rate6h
        expr: |
          sum_over_time(meridian:request_errors:rate2m[6h]) / (sum_over_time(meridian:requests:rate2m[6h]) > 0)
            / on (job) group_left () (1 - meridian:availability:objective)
      # Only the leader reports drills. These series have no instance, so they continue under the next leader.
      - record: meridian:drill_failed:max
        expr: max by (job, schedule) (meridian_drill_failed{job="meridian"})
      - record: meridian:drill_overdue:max
        expr: max by (job, schedule) (meridian_drill_overdue{job="meridian"})
  - name: meridian-pages
    rules:
      - alert: MeridianNoMetrics
        expr: absent(up{job="meridian"} == 1)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: No node can be scraped.
          description: All nodes are down, or Prometheus has no targets with the job label meridian.
          runbook_url: https://docs.example.com/meridian/reference/alerts/#meridiannometrics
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
      # The long windows and the factors are those of the Site Reliability Workbook, "Alerting on SLOs". In a quiet
      # region, the errors of one failover exceed them. So the errors must also last: for over 2 minutes in the first
      # case, which is `for` minus the short window, and for half of the short window in the second.
      - alert: MeridianErrorBudgetBurn
        expr: |
          (meridian:error_budget:burn_rate1h > 14.4 and meridian:error_budget:burn_rate2m > 14.4)
          or (
            meridian:error_budget:burn_rate6h > 6 and meridian:error_budget:burn_rate30m > 6
            and count_over_time((meridian:request_errors:rate2m > 0)[30m:1m]) >= 15
          )
        for: 4m
        labels: {severity: critical}
        annotations:
          summary: Pulls or pushes are failing.
          description: >-
            The {{ $labels.requests }} in region {{ $labels.region }} fail {{ $value | printf "%.0f" }} times as often
            as the objective allows.
          runbook_url: https://docs.example.com/meridian/reference/alerts/#meridianerrorbudgetburn
      - alert: MeridianDataAtRisk
        expr: |
          label_replace(max by (job) (meridian_lost_blobs{job="meridian"}) > 0, "reason", "lost_blobs", "", "")
          or label_replace(max by (job) (meridian_hashes_disagree{job="meridian"}) > 0, "reason", "disagreement", "", "")
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: Some images cannot be pulled, or differ between regions.
          description: The cluster has reported {{ $labels.reason }} for 15 minutes.
          runbook_url: https://docs.example.com/meridian/reference/alerts/#meridiandataatrisk
      - alert: MeridianMemberHalted
        expr: meridian_alarm{job="meridian"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: A member has halted.
          description: "{{ $labels.instance }} refuses clients because of the alarm {{ $labels.kind }}."
          runbook_url: https://docs.example.com/meridian/reference/alerts/#meridianmemberhalted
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
  - name: meridian-warnings
    rules:
      - alert: MeridianNodeDown
        expr: up{job="meridian"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A node is down.
          description: Prometheus has not been able to scrape {{ $labels.instance }} for 5 minutes.
          runbook_url: https://docs.example.com/meridian/reference/alerts/#meridiannodedown
      - alert: MeridianHealthCheckFailing
        expr: |
          max by (job, instance, check, process) (
            meridian_health_check{job="meridian", check!="load", state!="ok"} == 1
            or label_replace(
              abs(meridian_clock_timestamp_seconds{job="meridian"} - timestamp(meridian_clock_timestamp_seconds)) > 30,
              "check", "clock", "", "")
            or label_replace(
              increase(meridian_process_restarts_total{job="meridian"}[20m]) > 2, "check", "restarts", "", "")
          )
          unless on (job, check) label_replace(ALERTS{alertname="MeridianNoQuorum"}, "check", "cluster", "", "")
          unless on (job, instance) meridian_alarm{kind!="damaged"} > 0
          unless on (job, instance, check) meridian_health_check{check="redirects", state="warning"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A health check of a node does not pass.
          description: The {{ $labels.check }} check of {{ $labels.instance }} does not pass. Run meridian doctor.
          runbook_url: https://docs.example.com/meridian/reference/alerts/#meridianhealthcheckfailing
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
      - alert: MeridianRequestsSlow
        expr: |
          label_replace(histogram_quantile(0.9, sum by (job, instance, le) (
            rate(meridian_http_request_seconds_bucket{job="meridian", route="manifest", method=~"GET|HEAD"}[5m])
          )) > 1, "requests", "pulls", "", "")
          or label_replace(histogram_quantile(0.9, sum by (job, instance, le) (
            rate(meridian_log_append_seconds_bucket{job="meridian"}[5m])
          )) > 1, "requests", "writes", "", "")
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Manifest pulls or writes are slow.
          description: More than 10% of the {{ $labels.requests }} of {{ $labels.instance }} take over 1 s.
          runbook_url: https://docs.example.com/meridian/reference/alerts/#meridianrequestsslow
      - alert: MeridianJobFailing
        expr: |
          max by (job, schedule) (meridian_backup_last_run_failed{job="meridian"}) > 0
          or max by (job, mirror) (meridian_mirror_failing_seconds{job="meridian"}) > 0
          or max by (job, webhook) (meridian_webhook_failing_seconds{job="meridian"}) > 0
          or max by (job, source) (meridian_advisory_source_failures{job="meridian"}) > 0
          or max by (job, controller) (
            increase(meridian_controller_missed_events_total{job="meridian"}[1h]) > 0
            or increase(meridian_controller_failures_total{job="meridian"}[10m]) > 1
            or label_replace(meridian_advisory_matching_failures{job="meridian"} > 0, "controller", "matching", "", "")
            or label_replace(meridian_scan_oldest_job_seconds{job="meridian"} > 3600, "controller", "scanner", "", "")
            or label_replace(
              increase(meridian_audit_dropped_records_total{job="meridian"}[1h]) > 0, "controller", "audit", "", "")
          )
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: A backup, a mirror, a webhook or another job does not work.
          description: The labels of this alert name the job. Run meridian doctor.
          runbook_url: https://docs.example.com/meridian/reference/alerts/#meridianjobfailing
      - alert: MeridianDrillFailing
        expr: |
          label_replace(last_over_time(meridian:drill_failed:max[15m]) > 0, "reason", "failed", "", "")
          or label_replace(last_over_time(meridian:drill_overdue:max[15m]) > 0, "reason", "overdue", "", "")
        labels: {severity: warning}
        annotations:
          summary: A drill has failed or is overdue.
          description: >-
            A drill{{ with $labels.schedule }} of the schedule {{ . }}{{ end }} is reported as {{ $labels.reason }}.
            Run meridian drill history.
          runbook_url: https://docs.example.com/meridian/reference/alerts/#meridiandrillfailing
      - alert: MeridianReplicationBehind
        expr: |
          label_replace(
            sum by (job) (increase(meridian_copy_timeouts_total{job="meridian"}[15m])) > 0
              and max by (job) (meridian_single_copy_bytes) > 0,
            "reason", "second_copies", "", "")
          or label_replace(meridian_policy_backlog_age_seconds{job="meridian"} > 3600, "reason", "backlog", "", "")
          or label_replace(
            meridian_policy_slo_burn_rate{job="meridian"} > 1
              and ignoring (outcome) increase(meridian_policy_images_total{outcome="late"}[1h]) >= 5,
            "reason", "slo", "", "")
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: Blobs reach other regions too late.
          description: Replication has been behind for 30 minutes, with the reason {{ $labels.reason }}.
          runbook_url: https://docs.example.com/meridian/reference/alerts/#meridianreplicationbehind
      - alert: MeridianDiskLow
        expr: meridian_store_free_bytes{job="meridian"} / meridian_store_size_bytes < 0.1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: A disk is more than 90% full.
          description: The data disk of {{ $labels.instance }} has {{ $value | humanizePercentage }} free space.
          runbook_url: https://docs.example.com/meridian/reference/alerts/#meridiandisklow
      - alert: MeridianCorruptBlobs
        expr: increase(meridian_corrupt_blobs_total{job="meridian"}[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: A disk has damaged a blob.
          description: "{{ $labels.instance }} has quarantined a corrupt blob in the last hour."
          runbook_url: https://docs.example.com/meridian/reference/alerts/#meridiancorruptblobs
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
      - alert: MeridianMemberBusy
        expr: |
          max by (job, instance) (
            avg_over_time(meridian_health_check{job="meridian", check="load", state="warning"}[10m])
          ) > 0.5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Clients have been waiting at a member for minutes.
          description: Requests wait in the queues of {{ $labels.instance }}. `meridian status` shows what waits there.
          runbook_url: https://docs.example.com/meridian/reference/alerts/#meridianmemberbusy
      - alert: MeridianHistoryFull
        expr: max by (job) (meridian_history_usage_ratio{job="meridian"}) > 0.6
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The event history is nearly full.
          description: The projects that make the most changes are slowed down, or will be soon.
          runbook_url: https://docs.example.com/meridian/reference/alerts/#meridianhistoryfull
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
