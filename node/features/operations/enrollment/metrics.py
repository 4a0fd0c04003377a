"""The metrics of the `enrollment` feature."""

from node.telemetry.metric_types import Gauge

CERTIFICATE_EXPIRY = Gauge(
    "meridian_certificate_expiry_timestamp_seconds",
    "The Unix time at which this member's certificate or its CA expires. Absent on a standalone node.",
)

METRICS = (CERTIFICATE_EXPIRY,)
