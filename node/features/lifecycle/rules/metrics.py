"""The metrics of the `rules` feature."""

from node.telemetry.metric_types import Gauge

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
QUOTA_USED_REPOSITORIES = Gauge(
    "meridian_quota_used_repositories", "Repositories that count towards a quota. Only the leader reports it.", "quota"
)
QUOTA_LIMIT_REPOSITORIES = Gauge(
    "meridian_quota_limit_repositories",
    "The limit on the repositories of a quota or a project. Only the leader reports it.",
    "quota",
)
QUOTA_USED_METADATA_BYTES = Gauge(
    "meridian_quota_used_metadata_bytes", "Metadata that counts towards a quota. Only the leader reports it.", "quota"
)
QUOTA_LIMIT_METADATA_BYTES = Gauge(
    "meridian_quota_limit_metadata_bytes",
    "The limit on the metadata of a quota or a project. Only the leader reports it.",
    "quota",
)
QUOTA_USED_DELETED_BYTES = Gauge(
    "meridian_quota_used_deleted_bytes",
    "Deleted layers of a quota that are still stored. Only the leader reports it.",
    "quota",
)
QUOTA_LIMIT_DELETED_BYTES = Gauge(
    "meridian_quota_limit_deleted_bytes",
    "The limit on the deleted layers of a quota that has max_bytes. Only the leader reports it.",
    "quota",
)

METRICS = (
    QUOTA_USED_BYTES,
    QUOTA_LIMIT_BYTES,
    QUOTA_USED_TAGS,
    QUOTA_LIMIT_TAGS,
    QUOTA_USED_REPOSITORIES,
    QUOTA_LIMIT_REPOSITORIES,
    QUOTA_USED_METADATA_BYTES,
    QUOTA_LIMIT_METADATA_BYTES,
    QUOTA_USED_DELETED_BYTES,
    QUOTA_LIMIT_DELETED_BYTES,
)
