"""The metrics of the `scrub` feature."""

from node.telemetry.feature_metrics import Counter

CORRUPT_BLOBS = Counter("meridian_corrupt_blobs_total", "Corrupt blobs found and quarantined.")

METRICS = (CORRUPT_BLOBS,)
