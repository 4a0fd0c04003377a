"""The metrics of the `advisories` feature."""

from node.telemetry.feature_metrics import Gauge

ADVISORIES_AGE = Gauge(
    "meridian_advisories_age_seconds", "The age of the newest feed, or 0 without one. Only the leader reports it."
)
STALE_ECOSYSTEMS = Gauge(
    "meridian_advisories_stale_ecosystems",
    "Ecosystems whose advisories are older than ClusterSettings allows. Only the leader reports it.",
)
MATCHING_SECONDS = Gauge(
    "meridian_advisory_matching_seconds", "The duration of the last full matching. Only the leader reports it."
)
MATCHING_FAILURES = Gauge(
    "meridian_advisory_matching_failures", "Failed attempts in a row to match. Only the leader reports it."
)
SOURCE_FAILURES = Gauge(
    "meridian_advisory_source_failures", "Failed syncs in a row, by source. Only the leader reports it.", "source"
)

METRICS = (ADVISORIES_AGE, STALE_ECOSYSTEMS, MATCHING_SECONDS, MATCHING_FAILURES, SOURCE_FAILURES)
