"""The metrics of the `mirrors` feature."""

from node.telemetry.feature_metrics import Gauge

MIRROR_BACKLOG = Gauge(
    "meridian_mirror_backlog_tags",
    "Tags that a mirror has yet to compare or copy. Only the member that runs the mirror reports it.",
    "mirror",
)
MIRROR_FAILED = Gauge(
    "meridian_mirror_failed_tags",
    "Tags whose copy has failed and will be retried. Only the member that runs the mirror reports it.",
    "mirror",
)
MIRROR_SKIPPED = Gauge(
    "meridian_mirror_skipped_tags",
    "Tags that a mirror must not or cannot copy. Only the member that runs the mirror reports it.",
    "mirror",
)
MIRROR_FAILING = Gauge(
    "meridian_mirror_failing_seconds",
    "Age of the oldest unresolved failure, or 0. Only the member that runs the mirror reports it.",
    "mirror",
)

METRICS = (MIRROR_BACKLOG, MIRROR_FAILED, MIRROR_SKIPPED, MIRROR_FAILING)
