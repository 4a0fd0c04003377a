"""The metrics of the `faults` feature."""

from node.telemetry.feature_metrics import Gauge

FAULT_ACTIVE = Gauge("meridian_fault_active", "1 while a drill has a fault on this member, else 0.")

METRICS = (FAULT_ACTIVE,)
