# Run with `promtool test rules alerts.test.yaml`. Samples are one minute apart, unless a test sets an interval.
# A test compares the list of all firing alerts, so it also fails if an unexpected alert fires.
rule_files: [alerts.yaml]
evaluation_interval: 1m
group_eval_order: [meridian-records, meridian-pages, meridian-warnings]
tests:
  - name: Prometheus has no targets.
    interval: 1m
    promql_expr_test:
      - expr: &firing 'sum without (alertstate, job) (ALERTS{alertstate="firing"})'
        eval_time: 6m
        exp_samples:
          - {value: 1, labels: '{alertname="MeridianNoMetrics", severity="critical"}'}
  - name: One webhook fails for half an hour, and another for five minutes.
    interval: 1m
    input_series:
      - {series: 'up{job="meridian", instance="eu-1"}', values: 1x40}
      - {series: 'meridian_caught_up{job="meridian", instance="eu-1"}', values: 1x40}
      - {series: 'meridian_webhook_failing_seconds{job="meridian", instance="eu-1", webhook="deploy"}',
         values: 0+60x30 0x9}
      - {series: 'meridian_webhook_failing_seconds{job="meridian", instance="eu-1", webhook="chat"}',
         values: 0x11 60+60x4 0x23}
    promql_expr_test:
      - {expr: *firing, eval_time: 14m}
      - expr: *firing
        eval_time: 16m
        exp_samples:
          - {value: 1, labels: '{alertname="MeridianJobFailing", severity="warning", webhook="deploy"}'}
      - {expr: *firing, eval_time: 32m}
  - name: A mass delete and a new network are reported at minute 5.
    interval: 1m
    input_series:
      - {series: 'up{job="meridian", instance="eu-1"}', values: 1x30}
      - {series: 'meridian_caught_up{job="meridian", instance="eu-1"}', values: 1x30}
      - {series: 'meridian_unusual_activity_total{job="meridian", instance="eu-1", signal="mass-delete"}',
         values: 0x4 1x25}
      - {series: 'meridian_unusual_activity_total{job="meridian", instance="eu-1", signal="new-network"}',
         values: 0x4 1x25}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m}
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {value: 1, labels: '{alertname="MeridianUnusualActivity", severity="warning", signal="mass-delete"}'}
      - {expr: *firing, eval_time: 22m}
  - name: Every other kind of job fails. A single lost event or audit record is enough.
    interval: 1m
    input_series:
      - {series: 'up{job="meridian", instance="eu-1"}', values: 1x30}
      - {series: 'meridian_mirror_failing_seconds{job="meridian", instance="eu-1", mirror="ecr"}', values: 0+60x30}
      - {series: 'meridian_advisory_source_failures{job="meridian", instance="eu-1", source="osv"}', values: 3x30}
      - {series: 'meridian_advisory_source_failures{job="meridian", instance="eu-1", source="kev"}', values: 1x5 0x24}
      - {series: 'meridian_advisory_matching_failures{job="meridian", instance="eu-1"}', values: 1x30}
      - {series: 'meridian_scan_oldest_job_seconds{job="meridian", instance="eu-1"}', values: 3600+60x30}
      - {series: 'meridian_audit_dropped_records_total{job="meridian", instance="eu-1"}', values: 0 1x29}
      - {series: 'meridian_controller_failures_total{job="meridian", instance="eu-1", controller="gc"}', values: 0+1x30}
      - {series: 'meridian_controller_missed_events_total{job="meridian", instance="eu-1", controller="anomalies"}',
         values: 0 1x29}
    promql_expr_test:
      - {expr: *firing, eval_time: 14m}
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {value: 1, labels: '{alertname="MeridianJobFailing", severity="warning", mirror="ecr"}'}
          - {value: 1, labels: '{alertname="MeridianJobFailing", severity="warning", source="osv"}'}
          - {value: 1, labels: '{alertname="MeridianJobFailing", severity="warning", controller="matching"}'}
          - {value: 1, labels: '{alertname="MeridianJobFailing", severity="warning", controller="scanner"}'}
          - {value: 1, labels: '{alertname="MeridianJobFailing", severity="warning", controller="audit"}'}
          - {value: 1, labels: '{alertname="MeridianJobFailing", severity="warning", controller="gc"}'}
          - {value: 1, labels: '{alertname="MeridianJobFailing", severity="warning", controller="anomalies"}'}
  - name: A follower stops at minute 1, and is removed from the cluster and from the targets at minute 20.
    interval: 1m
    input_series:
      - {series: 'up{job="meridian", instance="eu-1"}', values: 1x30}
      - {series: 'meridian_caught_up{job="meridian", instance="eu-1"}', values: 1x30}
      - {series: 'up{job="meridian", instance="us-1"}', values: 1 0x18 stale}
      - {series: 'meridian_peer_reachable{job="meridian", instance="eu-1", member="us-1"}', values: 1 0x18 stale}
      - {series: 'meridian_is_leader{job="meridian", instance="eu-1"}', values: 1x30}
      - {series: 'meridian_voters{job="meridian", instance="eu-1"}', values: 3x19 2x10}
      - {series: 'meridian_tolerated_failures{job="meridian", instance="eu-1"}', values: 1 0x29}
      - {series: 'meridian_lost_blobs{job="meridian", instance="eu-1"}', values: 0 4x18 0x10}
    promql_expr_test:
      - {expr: *firing, eval_time: 5m}
      - expr: *firing
        eval_time: 17m
        exp_samples:
          - {value: 1, labels: '{alertname="MeridianNodeDown", severity="warning", instance="us-1"}'}
          - {value: 1, labels: '{alertname="MeridianPeerUnreachable", severity="warning", member="us-1"}'}
          - {value: 1, labels: '{alertname="MeridianNoFailureTolerance", severity="warning"}'}
          - {value: 1, labels: '{alertname="MeridianDataAtRisk", severity="critical", reason="lost_blobs"}'}
      - {expr: *firing, eval_time: 21m}
    alert_rule_test:
      - alertname: MeridianPeerUnreachable
        eval_time: 17m
        exp_alerts:
          - exp_labels: {job: meridian, member: us-1, severity: warning}
            exp_annotations:
              summary: A member is unreachable from other members.
              description: The peer API of us-1 is unreachable from 1 of the members.
              runbook_url: https://docs.example.com/meridian/reference/alerts/#meridianpeerunreachable
  - name: The quorum is lost, which the members' own checks do not repeat.
    interval: 1m
    input_series:
      - {series: 'up{job="meridian", instance="eu-1"}', values: 1x20}
      - {series: 'meridian_caught_up{job="meridian", instance="eu-1"}', values: 1 0x19}
      - {series: 'meridian_build_info{job="meridian", instance="eu-1", cluster_id="c"}', values: 1x20}
      - {series: 'meridian_health_check{job="meridian", instance="eu-1", check="cluster", state="failed"}',
         values: 0 1x19}
    promql_expr_test:
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - {value: 1, labels: '{alertname="MeridianNoQuorum", severity="critical"}'}
  - name: The metadata server keeps dying, so its gauges have expired.
    interval: 1m
    input_series:
      - {series: 'up{job="meridian", instance="eu-1"}', values: 1x9}
      - {series: 'meridian_caught_up{job="meridian", instance="eu-1"}', values: 1 stale}
      - {series: 'meridian_build_info{job="meridian", instance="eu-1", cluster_id="c"}', values: 1x9}
      - {series: 'meridian_process_restarts_total{job="meridian", instance="eu-1", process="metadata"}', values: 0+1x9}
      - {series: 'meridian_health_check{job="meridian", instance="eu-1", check="metadata", state="failed"}',
         values: 0 1x8}
    promql_expr_test:
      - {expr: *firing, eval_time: 1m}
      - expr: *firing
        eval_time: 8m
        exp_samples:
          - {value: 1, labels: '{alertname="MeridianNoQuorum", severity="critical"}'}
          - value: 1
            labels: '{alertname="MeridianHealthCheckFailing", severity="warning", instance="eu-1", check="restarts", process="metadata"}'
          - value: 1
            labels: '{alertname="MeridianHealthCheckFailing", severity="warning", instance="eu-1", check="metadata"}'
  - name: A store is degraded and then fails. One clock differs from that of Prometheus.
    interval: 1m
    input_series:
      - {series: 'up{job="meridian", instance="eu-1"}', values: 1x9}
      - {series: 'meridian_health_check{job="meridian", instance="eu-1", check="store", state="degraded"}',
         values: 1x3 0x5}
      - {series: 'meridian_health_check{job="meridian", instance="eu-1", check="store", state="failed"}',
         values: 0x3 1x5}
      - {series: 'meridian_health_check{job="meridian", instance="eu-1", check="redirects", state="warning"}',
         values: 1x9}  # A node may have no route to its CDN.
      - {series: 'meridian_clock_timestamp_seconds{job="meridian", instance="us-1"}', values: 120+60x9}
      - {series: 'meridian_clock_timestamp_seconds{job="meridian", instance="ap-1"}', values: 3+60x9}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m}
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - value: 1
            labels: '{alertname="MeridianHealthCheckFailing", severity="warning", instance="eu-1", check="store"}'
          - value: 1
            labels: '{alertname="MeridianHealthCheckFailing", severity="warning", instance="us-1", check="clock"}'
  - name: One member has halted, which its checks do not repeat, and another disagrees with a voter.
    interval: 1m
    input_series:
      - {series: 'up{job="meridian", instance="eu-1"}', values: 1x20}
      - {series: 'meridian_hashes_disagree{job="meridian", instance="eu-1"}', values: 1x20}
      - {series: 'meridian_alarm{job="meridian", instance="us-1", kind="copied"}', values: 1x20}
      - {series: 'meridian_alarm{job="meridian", instance="us-1", kind="removed"}', values: 0x20}
      - {series: 'meridian_health_check{job="meridian", instance="us-1", check="cluster", state="failed"}',
         values: 1x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 16m
        exp_samples:
          - {value: 1, labels: '{alertname="MeridianMemberHalted", severity="critical", instance="us-1", kind="copied"}'}
          - {value: 1, labels: '{alertname="MeridianDataAtRisk", severity="critical", reason="disagreement"}'}
  - name: A single corrupt blob is enough.
    interval: 1m
    input_series:
      - {series: 'up{job="meridian", instance="eu-1"}', values: 1x40}
      - {series: 'meridian_corrupt_blobs_total{job="meridian", instance="eu-1"}', values: 0x25 1x14}
    promql_expr_test:
      - {expr: *firing, eval_time: 25m}
      - expr: *firing
        eval_time: 35m
        exp_samples:
          - {value: 1, labels: '{alertname="MeridianCorruptBlobs", severity="warning", instance="eu-1"}'}
  - name: One member is busy for a burst of three minutes, and another one from minute 10 on.
    interval: 1m
    input_series:
      - {series: 'up{job="meridian", instance="eu-1"}', values: 1x40}
      - {series: 'meridian_caught_up{job="meridian", instance="eu-1"}', values: 1x40}
      - {series: 'meridian_health_check{job="meridian", instance="eu-1", check="load", state="warning"}', values: 0x9 1x30}
      - {series: 'meridian_health_check{job="meridian", instance="us-1", check="load", state="warning"}', values: 0x9 1x2 0x27}
    promql_expr_test:
      - {expr: *firing, eval_time: 15m}
      - expr: *firing
        eval_time: 35m
        exp_samples:
          - {value: 1, labels: '{alertname="MeridianMemberBusy", severity="warning", instance="eu-1"}'}
  - name: The events in the rollback window approach their limit.
    interval: 1m
    input_series:
      - {series: 'up{job="meridian", instance="eu-1"}', values: 1x21}
      - {series: 'meridian_caught_up{job="meridian", instance="eu-1"}', values: 1x21}
      - {series: 'meridian_history_usage_ratio{job="meridian", instance="eu-1"}', values: 0.5x10 0.7x10}
      - {series: 'meridian_history_usage_ratio{job="meridian", instance="us-1"}', values: 0.5x10 0.7x10}
    promql_expr_test:
      - {expr: *firing, eval_time: 10m}
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {value: 1, labels: '{alertname="MeridianHistoryFull", severity="warning"}'}
  - name: The pushes of one region fail from minute 10 to 20. Its pulls, and a busier region, work.
    interval: 1m
    input_series:
      - {series: 'up{job="meridian", instance="eu-1"}', values: 1x30}
      - {series: 'meridian_build_info{job="meridian", instance="eu-1", region="eu"}', values: 1x30}
      - {series: 'up{job="meridian", instance="us-1"}', values: 1x30}
      - {series: 'meridian_build_info{job="meridian", instance="us-1", region="us"}', values: 1x30}
      - series: 'meridian_http_requests_total{job="meridian", instance="eu-1", method="GET", route="manifest", status="200"}'
        values: 0+900x30
      - series: 'meridian_http_requests_total{job="meridian", instance="eu-1", method="GET", route="manifest", status="404"}'
        values: 0+900x30
      - series: 'meridian_http_requests_total{job="meridian", instance="eu-1", method="GET", route="manifest", status="503"}'
        values: 0x30
      - series: 'meridian_http_requests_total{job="meridian", instance="eu-1", method="PUT", route="manifest", status="201"}'
        values: 0+10x10 100x9 110+10x9
      - series: 'meridian_http_requests_total{job="meridian", instance="eu-1", method="PUT", route="manifest", status="503"}'
        values: 0x10 10+10x9 100x9
      - series: 'meridian_http_requests_total{job="meridian", instance="eu-1", method="GET", route="health", status="503"}'
        values: 0+900x30
      - series: 'meridian_http_requests_total{job="meridian", instance="us-1", method="POST", route="uploads", status="202"}'
        values: 0+9000x30
    promql_expr_test:
      - {expr: *firing, eval_time: 14m}
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - value: 1
            labels: '{alertname="MeridianErrorBudgetBurn", severity="critical", region="eu", requests="pushes"}'
      - {expr: *firing, eval_time: 22m}
  - name: One of a region's two nodes fails 5% of its pulls.
    interval: 1m
    input_series:
      - {series: 'up{job="meridian", instance="eu-1"}', values: 1x10}
      - {series: 'meridian_build_info{job="meridian", instance="eu-1", region="eu"}', values: 1x10}
      - {series: 'up{job="meridian", instance="eu-2"}', values: 1x10}
      - {series: 'meridian_build_info{job="meridian", instance="eu-2", region="eu"}', values: 1x10}
      - series: 'meridian_http_requests_total{job="meridian", instance="eu-1", method="GET", route="blob", status="200"}'
        values: 0+100x10
      - series: 'meridian_http_requests_total{job="meridian", instance="eu-2", method="GET", route="blob", status="200"}'
        values: 0+95x10
      - series: 'meridian_http_requests_total{job="meridian", instance="eu-2", method="GET", route="blob", status="500"}'
        values: 0+5x10
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - value: 1
            labels: '{alertname="MeridianErrorBudgetBurn", severity="critical", region="eu", requests="pulls"}'
  - name: One region fails 1% of its pulls, which is a slow burn. Another fails 0.5%.
    interval: 1m
    input_series:
      - {series: 'up{job="meridian", instance="eu-1"}', values: 1x30}
      - {series: 'meridian_build_info{job="meridian", instance="eu-1", region="eu"}', values: 1x30}
      - {series: 'up{job="meridian", instance="us-1"}', values: 1x30}
      - {series: 'meridian_build_info{job="meridian", instance="us-1", region="us"}', values: 1x30}
      - series: 'meridian_http_requests_total{job="meridian", instance="eu-1", method="GET", route="blob", status="200"}'
        values: 0+990x30
      - series: 'meridian_http_requests_total{job="meridian", instance="eu-1", method="GET", route="blob", status="503"}'
        values: 0+10x30
      - series: 'meridian_http_requests_total{job="meridian", instance="us-1", method="GET", route="blob", status="200"}'
        values: 0+995x30
      - series: 'meridian_http_requests_total{job="meridian", instance="us-1", method="GET", route="blob", status="503"}'
        values: 0+5x30
    promql_expr_test:
      - {expr: *firing, eval_time: 15m}
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - value: 1
            labels: '{alertname="MeridianErrorBudgetBurn", severity="critical", region="eu", requests="pulls"}'
  - name: Three drills, ten minutes apart, each fail every request of an idle region for a minute.
    interval: 15s
    input_series:
      - {series: 'up{job="meridian", instance="eu-1"}', values: 1x240}
      - {series: 'meridian_build_info{job="meridian", instance="eu-1", region="eu"}', values: 1x240}
      - series: 'meridian_http_requests_total{job="meridian", instance="eu-1", method="GET", route="manifest", status="200"}'
        values: 0x240
      - series: 'meridian_http_requests_total{job="meridian", instance="eu-1", method="GET", route="manifest", status="503"}'
        values: 0x5 75+75x3 300x35 375+75x3 600x35 675+75x3 900x150
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[1h])', eval_time: 1h}
  - name: A drill that a person started has failed. A schedule is overdue, and is deleted at minute 10.
    interval: 1m
    input_series:
      - {series: 'up{job="meridian", instance="us-1"}', values: 1x60}
      - series: 'meridian_drill_failed{job="meridian", instance="us-1", schedule=""}'
        values: 1x30
      - series: 'meridian_drill_overdue{job="meridian", instance="us-1", schedule="weekly"}'
        values: 1x9 stale
    promql_expr_test:
      - expr: *firing
        eval_time: 12m
        exp_samples:
          - value: 1
            labels: '{alertname="MeridianDrillFailing", severity="warning", reason="failed"}'
          - value: 1
            labels: '{alertname="MeridianDrillFailing", severity="warning", reason="overdue", schedule="weekly"}'
      - expr: *firing
        eval_time: 25m
        exp_samples:
          - value: 1
            labels: '{alertname="MeridianDrillFailing", severity="warning", reason="failed"}'
  - name: A drill fails at minute 5, and the next passes at minute 20. There is no leader from minute 10 to 13.
    interval: 1m
    input_series:
      - {series: 'up{job="meridian", instance="us-1"}', values: 1x60}
      - series: 'meridian_drill_failed{job="meridian", instance="eu-1", schedule="weekly"}'
        values: 0x4 1x4 stale
      - series: 'meridian_drill_failed{job="meridian", instance="us-1", schedule="weekly"}'
        values: _x13 1x6 0x1 stale
      - series: 'meridian_drill_overdue{job="meridian", instance="us-1", schedule="weekly"}'
        values: _x13 0x8 stale
    promql_expr_test:
      - {expr: *firing, eval_time: 4m}
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - value: 1
            labels: '{alertname="MeridianDrillFailing", severity="warning", reason="failed", schedule="weekly"}'
      - expr: *firing
        eval_time: 12m
        exp_samples:
          - value: 1
            labels: '{alertname="MeridianDrillFailing", severity="warning", reason="failed", schedule="weekly"}'
      - expr: *firing
        eval_time: 14m
        exp_samples:
          - value: 1
            labels: '{alertname="MeridianDrillFailing", severity="warning", reason="failed", schedule="weekly"}'
      - {expr: *firing, eval_time: 20m}
      - {expr: *firing, eval_time: 23m}
  - name: Requests are slow.
    interval: 1m
    input_series:
      - {series: 'up{job="meridian", instance="eu-1"}', values: 1x20}
      - {series: 'meridian_caught_up{job="meridian", instance="eu-1"}', values: 1x20}
      - {series: 'meridian_http_request_seconds_bucket{job="meridian", instance="eu-1", route="manifest", method="GET", le="1.0"}',
         values: 0+80x20}
      - {series: 'meridian_http_request_seconds_bucket{job="meridian", instance="eu-1", route="manifest", method="GET", le="5.0"}',
         values: 0+100x20}
      - {series: 'meridian_http_request_seconds_bucket{job="meridian", instance="eu-1", route="manifest", method="GET", le="+Inf"}',
         values: 0+100x20}
      - {series: 'meridian_log_append_seconds_bucket{job="meridian", instance="eu-1", le="1.0"}', values: 0+80x20}
      - {series: 'meridian_log_append_seconds_bucket{job="meridian", instance="eu-1", le="5.0"}', values: 0+100x20}
      - {series: 'meridian_log_append_seconds_bucket{job="meridian", instance="eu-1", le="+Inf"}', values: 0+100x20}
    promql_expr_test:
      - {expr: *firing, eval_time: 9m}
      - expr: *firing
        eval_time: 18m
        exp_samples:
          - {value: 1, labels: '{alertname="MeridianRequestsSlow", severity="warning", instance="eu-1", requests="pulls"}'}
          - {value: 1, labels: '{alertname="MeridianRequestsSlow", severity="warning", instance="eu-1", requests="writes"}'}
  - name: The disk fills up.
    interval: 1m
    input_series:
      - {series: 'up{job="meridian", instance="eu-1"}', values: 1x30}
      - {series: 'meridian_caught_up{job="meridian", instance="eu-1"}', values: 1x30}
      - {series: 'meridian_store_size_bytes{job="meridian", instance="eu-1"}', values: 1000x30}
      - {series: 'meridian_store_free_bytes{job="meridian", instance="eu-1"}', values: 90x19 9x10}
    promql_expr_test:
      - expr: *firing
        eval_time: 16m
        exp_samples:
          - {value: 1, labels: '{alertname="MeridianDiskLow", severity="warning", instance="eu-1"}'}
  - name: Both certificates are 14 days from their expiry at minute 10.
    interval: 1m
    input_series:
      - {series: 'up{job="meridian", instance="eu-1"}', values: 1x30}
      - {series: 'meridian_caught_up{job="meridian", instance="eu-1"}', values: 1x30}
      - {series: 'meridian_certificate_expiry_timestamp_seconds{job="meridian", instance="eu-1"}', values: 1210200x30}
      - {series: 'meridian_registry_certificate_expiry_timestamp_seconds{job="meridian", instance="eu-1"}',
         values: 1210200x30}
    promql_expr_test:
      - {expr: *firing, eval_time: 24m}
      - expr: *firing
        eval_time: 27m
        exp_samples:
          - {value: 1, labels: '{alertname="MeridianCertificateExpiring", severity="warning", instance="eu-1", certificate="member"}'}
          - {value: 1, labels: '{alertname="MeridianCertificateExpiring", severity="warning", instance="eu-1", certificate="registry"}'}
  - name: Replication is stuck.
    interval: 1m
    input_series:
      - {series: 'up{job="meridian", instance="eu-1"}', values: 1x50}
      - {series: 'meridian_caught_up{job="meridian", instance="eu-1"}', values: 1x50}
      - {series: 'meridian_copy_timeouts_total{job="meridian", instance="eu-1"}', values: 0+1x50}
      - {series: 'meridian_single_copy_bytes{job="meridian", instance="eu-1"}', values: 5000x50}
      - {series: 'meridian_policy_backlog_age_seconds{job="meridian", instance="eu-1"}', values: 3000+60x50}
      - {series: 'meridian_policy_slo_burn_rate{job="meridian", instance="eu-1", rule="prod"}', values: 100x50}
      - {series: 'meridian_policy_images_total{job="meridian", instance="eu-1", rule="prod", outcome="late"}',
         values: 0+1x50}
    promql_expr_test:
      - {expr: *firing, eval_time: 29m}
      - expr: *firing
        eval_time: 45m
        exp_samples:
          - {value: 1, labels: '{alertname="MeridianReplicationBehind", severity="warning", reason="second_copies"}'}
          - {value: 1, labels: '{alertname="MeridianReplicationBehind", severity="warning", instance="eu-1", reason="backlog"}'}
          - value: 1
            labels: '{alertname="MeridianReplicationBehind", severity="warning", instance="eu-1", rule="prod",
              reason="slo"}'
  - name: Backups fail for a day.
    interval: 5m
    input_series:
      - {series: 'up{job="meridian", instance="eu-1"}', values: 1x300}
      - {series: 'meridian_caught_up{job="meridian", instance="eu-1"}', values: 1x300}
      - {series: 'meridian_backup_interval_seconds{job="meridian", instance="eu-1", schedule="hourly"}',
         values: 3600x300}
      - {series: 'meridian_backup_last_success_timestamp_seconds{job="meridian", instance="eu-1", schedule="hourly"}',
         values: 1x300}
      - {series: 'meridian_backup_last_run_failed{job="meridian", instance="eu-1", schedule="hourly"}',
         values: 0x11 1x288}
    promql_expr_test:
      - {expr: *firing, eval_time: 70m}
      - expr: *firing
        eval_time: 4h
        exp_samples:
          - {value: 1, labels: '{alertname="MeridianJobFailing", severity="warning", schedule="hourly"}'}
      - expr: *firing
        eval_time: 1441m
        exp_samples:
          - {value: 1, labels: '{alertname="MeridianJobFailing", severity="warning", schedule="hourly"}'}
          - {value: 1, labels: '{alertname="MeridianBackupOverdue", severity="critical", schedule="hourly"}'}
  - name: One quota runs out of bytes and one out of tags. A third has a limit of 0 by design.
    interval: 1m
    input_series:
      - {series: 'up{job="meridian", instance="eu-1"}', values: 1x30}
      - {series: 'meridian_caught_up{job="meridian", instance="eu-1"}', values: 1x30}
      - {series: 'meridian_quota_used_bytes{job="meridian", instance="eu-1", quota="team"}', values: 90x9 91x20}
      - {series: 'meridian_quota_limit_bytes{job="meridian", instance="eu-1", quota="team"}', values: 100x30}
      - {series: 'meridian_quota_used_tags{job="meridian", instance="eu-1", quota="ci"}', values: 9x9 10x20}
      - {series: 'meridian_quota_limit_tags{job="meridian", instance="eu-1", quota="ci"}', values: 10x30}
      - {series: 'meridian_quota_used_bytes{job="meridian", instance="eu-1", quota="frozen"}', values: 50x30}
      - {series: 'meridian_quota_limit_bytes{job="meridian", instance="eu-1", quota="frozen"}', values: 0x30}
    promql_expr_test:
      - {expr: *firing, eval_time: 20m}
      - expr: *firing
        eval_time: 26m
        exp_samples:
          - {value: 1, labels: '{alertname="MeridianQuotaNearlyFull", severity="warning", quota="team"}'}
          - {value: 1, labels: '{alertname="MeridianQuotaNearlyFull", severity="warning", quota="ci"}'}
  - name: Projects run out of repositories, metadata and room for deleted layers. Their other limits are far away.
    interval: 1m
    input_series:
      - {series: 'up{job="meridian", instance="eu-1"}', values: 1x30}
      - {series: 'meridian_caught_up{job="meridian", instance="eu-1"}', values: 1x30}
      - {series: 'meridian_quota_used_repositories{job="meridian", instance="eu-1", quota="a"}', values: 90x9 91x20}
      - {series: 'meridian_quota_limit_repositories{job="meridian", instance="eu-1", quota="a"}', values: 100x30}
      - {series: 'meridian_quota_used_metadata_bytes{job="meridian", instance="eu-1", quota="b"}', values: 90x9 91x20}
      - {series: 'meridian_quota_limit_metadata_bytes{job="meridian", instance="eu-1", quota="b"}', values: 100x30}
      - {series: 'meridian_quota_used_repositories{job="meridian", instance="eu-1", quota="b"}', values: 1x30}
      - {series: 'meridian_quota_limit_repositories{job="meridian", instance="eu-1", quota="b"}', values: 100x30}
      - {series: 'meridian_quota_used_deleted_bytes{job="meridian", instance="eu-1", quota="c"}', values: 90x9 91x20}
      - {series: 'meridian_quota_limit_deleted_bytes{job="meridian", instance="eu-1", quota="c"}', values: 100x30}
      - {series: 'meridian_quota_used_metadata_bytes{job="meridian", instance="eu-1", quota="d"}', values: 90x30}
      - {series: 'meridian_quota_limit_metadata_bytes{job="meridian", instance="eu-1", quota="d"}', values: 100x30}
    promql_expr_test:
      - {expr: *firing, eval_time: 20m}
      - expr: *firing
        eval_time: 26m
        exp_samples:
          - {value: 1, labels: '{alertname="MeridianQuotaNearlyFull", severity="warning", quota="a"}'}
          - {value: 1, labels: '{alertname="MeridianQuotaNearlyFull", severity="warning", quota="b"}'}
          - {value: 1, labels: '{alertname="MeridianQuotaNearlyFull", severity="warning", quota="c"}'}
  - name: A healthy standalone node with daily backups restarts once.
    interval: 1m
    input_series:
      - {series: 'up{job="meridian", instance="eu-1"}', values: 1x9 0x2 1x240}
      - {series: 'meridian_caught_up{job="meridian", instance="eu-1"}', values: 1x9 stale _x2 0 1x239}
      - {series: 'meridian_is_leader{job="meridian", instance="eu-1"}', values: 1x250}
      - {series: 'meridian_voters{job="meridian", instance="eu-1"}', values: 1x250}
      - {series: 'meridian_tolerated_failures{job="meridian", instance="eu-1"}', values: 0x250}
      - {series: 'meridian_store_size_bytes{job="meridian", instance="eu-1"}', values: 1000x250}
      - {series: 'meridian_store_free_bytes{job="meridian", instance="eu-1"}', values: 200x250}
      - {series: 'meridian_backup_interval_seconds{job="meridian", instance="eu-1", schedule="daily"}',
         values: 86400x250}
      - {series: 'meridian_backup_last_success_timestamp_seconds{job="meridian", instance="eu-1", schedule="daily"}',
         values: 1x250}
      - {series: 'meridian_backup_last_run_failed{job="meridian", instance="eu-1", schedule="daily"}', values: 0x250}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[4h])', eval_time: 4h}
  - name: Prometheus scrapes one healthy follower. Some blobs have one copy by design.
    interval: 1m
    input_series:
      - {series: 'up{job="meridian", instance="eu-1"}', values: 1x60}
      - {series: 'meridian_caught_up{job="meridian", instance="eu-1"}', values: 1x60}
      - {series: 'meridian_voters{job="meridian", instance="eu-1"}', values: 3x60}
      - {series: 'meridian_is_leader{job="meridian", instance="eu-1"}', values: 0x60}
      - {series: 'meridian_tolerated_failures{job="meridian", instance="eu-1"}', values: 0x60}
      - {series: 'meridian_single_copy_bytes{job="meridian", instance="eu-1"}', values: 5000x60}
      - {series: 'meridian_copy_timeouts_total{job="meridian", instance="eu-1"}', values: 0x60}
      - {series: 'meridian_certificate_expiry_timestamp_seconds{job="meridian", instance="eu-1"}', values: 3888000x60}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[1h])', eval_time: 1h}
  - name: A rolling upgrade stops each node for three minutes, from minute 2, 6 and 10. The leader eu-1 is last.
    interval: 1m
    input_series:
      - {series: 'up{job="meridian", instance="us-1"}', values: 1x1 0x2 1x50}
      - {series: 'meridian_caught_up{job="meridian", instance="us-1"}', values: 1x1 stale _x2 0 1x49}
      - {series: 'up{job="meridian", instance="ap-1"}', values: 1x5 0x2 1x50}
      - {series: 'meridian_caught_up{job="meridian", instance="ap-1"}', values: 1x5 stale _x2 0 1x49}
      - {series: 'up{job="meridian", instance="eu-1"}', values: 1x9 0x2 1x50}
      - {series: 'meridian_caught_up{job="meridian", instance="eu-1"}', values: 1x9 stale _x2 0 1x49}
      - {series: 'meridian_is_leader{job="meridian", instance="eu-1"}', values: 1x9 stale _x2 0x50}
      - {series: 'meridian_voters{job="meridian", instance="eu-1"}', values: 3x9 stale _x2 3x50}
      - {series: 'meridian_tolerated_failures{job="meridian", instance="eu-1"}', values: 1 1 0x7 stale _x2 0x50}
      - {series: 'meridian_is_leader{job="meridian", instance="us-1"}', values: 0 0 stale _x2 0x4 1x50}
      - {series: 'meridian_voters{job="meridian", instance="us-1"}', values: 3 3 stale _x2 3x55}
      - {series: 'meridian_tolerated_failures{job="meridian", instance="us-1"}', values: 0 0 stale _x2 0x8 1x50}
      - {series: 'meridian_peer_reachable{job="meridian", instance="eu-1", member="us-1"}',
         values: 1 1 0x3 1x3 stale _x2 1x50}
      - {series: 'meridian_lost_blobs{job="meridian", instance="us-1"}', values: 0 0 stale _x2 0 4x7 0x50}
      - {series: 'meridian_lost_blobs{job="meridian", instance="eu-1"}', values: 0 0 4x7 stale _x2 0x50}
      - {series: 'meridian_http_requests_total{job="meridian", instance="us-1", route="blob", status="200"}',
         values: 0 90 stale _x2 0+90x55}
      - {series: 'meridian_http_requests_total{job="meridian", instance="us-1", route="blob", status="503"}',
         values: 0 0 stale _x2 0 10 20 30x52}
      - {series: 'meridian_http_requests_total{job="meridian", instance="us-1", route="health", status="503"}',
         values: 0+60x60}
      - {series: 'meridian_controller_failures_total{job="meridian", instance="us-1", controller="gc"}',
         values: 0x9 3x50}
      - {series: 'meridian_policy_slo_burn_rate{job="meridian", instance="us-1", rule="prod"}', values: 0x9 50x50}
      - {series: 'meridian_policy_images_total{job="meridian", instance="us-1", rule="prod", outcome="late"}',
         values: 0x9 1x50}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[1h])', eval_time: 1h}
