"""The metrics of the `gc` feature."""

from node.telemetry.metric_types import Counter, Gauge

UNKNOWN_BLOBS = Gauge(
    "meridian_gc_unknown_blobs",
    "Blobs and data objects in the node's store that garbage collection keeps because the log does not know them.",
)
GC_DELETED_BLOBS = Counter("meridian_gc_deleted_blobs_total", "Unreferenced blobs deleted by garbage collection.")

METRICS = (GC_DELETED_BLOBS, UNKNOWN_BLOBS)
