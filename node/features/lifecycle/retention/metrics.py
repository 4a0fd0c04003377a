"""The metrics of the `retention` feature."""

from node.telemetry.feature_metrics import Counter, Gauge

RETENTION_REMOVED = Counter(
    "meridian_retention_removed_total",
    "Tags and manifests that retention runs removed, by type.",
    type=("tag", "manifest"),
)
RETENTION_HELD = Gauge(
    "meridian_retention_held",
    "1 if a cluster-wide policy's last run left a repository alone because it would have removed an unusual share, "
    "otherwise 0. Only the leader reports it.",
    "policy",
)
PURGED_MANIFESTS = Counter("meridian_purged_manifests_total", "Manifests that administrators purged.")

METRICS = (RETENTION_REMOVED, RETENTION_HELD, PURGED_MANIFESTS)
