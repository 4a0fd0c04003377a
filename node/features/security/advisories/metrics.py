"""The metrics of the `advisories` feature."""

from node.telemetry.metric_types import Gauge

STALE_ECOSYSTEMS = Gauge(
    "meridian_advisories_stale_ecosystems",
    "Ecosystems whose advisories are older than ClusterSettings allows. Only the leader reports it.",
)
MATCHING_FAILURES = Gauge(
    "meridian_advisory_matching_failures", "Failed attempts in a row to match. Only the leader reports it."
)
SOURCE_FAILURES = Gauge(
    "meridian_advisory_source_failures", "Failed syncs in a row, by source. Only the leader reports it.", "source"
)

METRICS = (STALE_ECOSYSTEMS, MATCHING_FAILURES, SOURCE_FAILURES)
