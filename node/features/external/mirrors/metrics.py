"""The metrics of the `mirrors` feature."""

from node.telemetry.metric_types import Gauge

MIRROR_FAILING = Gauge(
    "meridian_mirror_failing_seconds",
    "Age of the oldest unresolved failure, or 0. Only the member that runs the mirror reports it.",
    "mirror",
)

METRICS = (MIRROR_FAILING,)
