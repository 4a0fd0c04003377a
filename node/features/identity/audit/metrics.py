"""The metrics of the `audit` feature."""

from node.telemetry.feature_metrics import Counter

AUDIT_EXPORTED = Counter(
    "meridian_audit_exported_records_total", "Audit records and checkpoints that the OTLP collector accepted."
)

METRICS = (AUDIT_EXPORTED,)
