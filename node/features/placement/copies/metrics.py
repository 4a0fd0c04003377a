"""The metrics of the `copies` feature."""

from node.telemetry.metric_types import Counter, Gauge

COPY_TIMEOUTS = Counter(
    "meridian_copy_timeouts_total",
    "On the leader, times that a blob did not get a required further copy within two minutes. It is retried.",
)
SINGLE_COPY_BYTES = Gauge(
    "meridian_single_copy_bytes",
    "Bytes of the blobs that are recorded in only one store. Every member reports the whole cluster.",
    summed=True,
)
SINGLE_COPY_AGE_SECONDS = Gauge(
    "meridian_single_copy_age_seconds",
    "Time since the push of the oldest blob that is recorded in only one store in the cluster.",
    summed=True,
)

METRICS = (COPY_TIMEOUTS, SINGLE_COPY_BYTES, SINGLE_COPY_AGE_SECONDS)
