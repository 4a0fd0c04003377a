"""The metrics of the `gc` feature."""

from node.telemetry.feature_metrics import Gauge

UNKNOWN_BLOBS = Gauge(
    "meridian_gc_unknown_blobs",
    "Blobs and data objects in the node's store that garbage collection keeps because the log does not know them.",
)

METRICS = (UNKNOWN_BLOBS,)
