"""The metrics of write intents."""

from node.telemetry.feature_metrics import Counter

EARLY_BLOBS = Counter(
    "meridian_intent_blobs_total", "Uploads and mounts that were acknowledged before the log had their record."
)
DROPPED_RECORDS = Counter(
    "meridian_intent_dropped_records_total",
    "Acknowledged uploads and mounts that were not recorded, because of a rule, a quota, a deletion or a lost file.",
)
UNANSWERED_LOOKUPS = Counter(
    "meridian_intent_unanswered_lookups_total",
    "Lookups of a missing blob that the holder of a write intent did not answer.",
)

METRICS = (EARLY_BLOBS, DROPPED_RECORDS, UNANSWERED_LOOKUPS)
