"""The metrics of the `regions` feature."""

from node.telemetry.feature_metrics import Gauge

REGION_DRAINED = Gauge("meridian_region_drained", "1 while this member's region is drained.")

METRICS = (REGION_DRAINED,)
