"""The metrics of the `drills` feature. The label `schedule` is empty for the runs that people start."""

from node.telemetry.metric_types import Gauge

DRILL_FAILED = Gauge(
    "meridian_drill_failed",
    "On the leader, 1 if a schedule's last drill failed, else 0. An empty schedule means drills that people start.",
    "schedule",
)
DRILL_OVERDUE = Gauge(
    "meridian_drill_overdue",
    "On the leader, 1 if a schedule has missed a run or skipped two since its last drill, else 0.",
    "schedule",
)
DRILL_LAST_SUCCESS = Gauge(
    "meridian_drill_last_success_timestamp_seconds",
    "Unix time at which a schedule's last passed drill began, or 0. Only the leader reports it.",
    "schedule",
)

METRICS = (DRILL_FAILED, DRILL_OVERDUE, DRILL_LAST_SUCCESS)
