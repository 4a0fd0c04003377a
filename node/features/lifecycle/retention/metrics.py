"""The metrics of the `retention` feature."""

from node.telemetry.metric_types import Gauge

RETENTION_HELD = Gauge(
    "meridian_retention_held",
    "1 if a cluster-wide policy's last run left a repository alone because it would have removed an unusual share, "
    "otherwise 0. Only the leader reports it.",
    "policy",
)

METRICS = (RETENTION_HELD,)
