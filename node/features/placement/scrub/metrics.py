"""The metrics of the `scrub` feature."""

from node.storage.verification import CORRUPT_BLOBS

METRICS = (CORRUPT_BLOBS,)
