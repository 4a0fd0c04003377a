"""The metrics of the `rules` feature."""

from node.telemetry.feature_metrics import Gauge

QUOTA_USED_BYTES = Gauge(
    "meridian_quota_used_bytes", "Bytes that count towards a quota. Only the leader reports it.", "quota"
)
QUOTA_LIMIT_BYTES = Gauge(
    "meridian_quota_limit_bytes", "The max_bytes of a quota that has one. Only the leader reports it.", "quota"
)
QUOTA_USED_TAGS = Gauge(
    "meridian_quota_used_tags", "Tags that count towards a quota. Only the leader reports it.", "quota"
)
QUOTA_LIMIT_TAGS = Gauge(
    "meridian_quota_limit_tags", "The max_tags of a quota that has one. Only the leader reports it.", "quota"
)

METRICS = (QUOTA_USED_BYTES, QUOTA_LIMIT_BYTES, QUOTA_USED_TAGS, QUOTA_LIMIT_TAGS)
