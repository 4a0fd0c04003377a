"""The metrics of the `backup` feature."""

from node.telemetry.metric_types import Gauge

BACKUP_LAST_SUCCESS = Gauge(
    "meridian_backup_last_success_timestamp_seconds",
    "Unix time at which a schedule's last successful backup began, or 0. Only the leader reports it.",
    "schedule",
)
BACKUP_INTERVAL = Gauge(
    "meridian_backup_interval_seconds", "On the leader, the time between a schedule's backups.", "schedule"
)
BACKUP_FAILED = Gauge(
    "meridian_backup_last_run_failed", "On the leader, 1 if a schedule's last run failed, else 0.", "schedule"
)

METRICS = (BACKUP_LAST_SUCCESS, BACKUP_INTERVAL, BACKUP_FAILED)
