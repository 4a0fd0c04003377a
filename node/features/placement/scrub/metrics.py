"""The metrics of the `scrub` feature."""

from node.telemetry.feature_metrics import Counter

SCRUBBED_BYTES = Counter("meridian_scrubbed_bytes_total", "Blob bytes verified by the scrubber.")
CORRUPT_BLOBS = Counter("meridian_corrupt_blobs_total", "Corrupt blobs found and quarantined.")

METRICS = (SCRUBBED_BYTES, CORRUPT_BLOBS)
