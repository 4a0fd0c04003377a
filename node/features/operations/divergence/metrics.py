"""The metrics of the `divergence` feature."""

from node.telemetry.metric_types import Gauge

HASHES_DISAGREE = Gauge(
    "meridian_hashes_disagree",
    "1 while this member's log or state differs from a voter's, and no majority of the voters agrees.",
)

METRICS = (HASHES_DISAGREE,)
