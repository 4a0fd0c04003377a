"""The metrics of write intents."""

from node.telemetry.metric_types import Counter

EARLY_BLOBS = Counter(
    "meridian_intent_blobs_total", "Uploads and mounts that were acknowledged before the log had their record."
)

METRICS = (EARLY_BLOBS,)
