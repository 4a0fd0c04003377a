"""The metrics of the `anomalies` feature."""

from node.features.identity.anomalies.detector import SIGNALS
from node.telemetry.metric_types import Counter

UNUSUAL_ACTIVITY = Counter("meridian_unusual_activity_total", "Reports of unusual activity.", signal=SIGNALS)

METRICS = (UNUSUAL_ACTIVITY,)
