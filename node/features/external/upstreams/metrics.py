"""The metrics of the `upstreams` feature."""

from node.telemetry.feature_metrics import Counter

FETCHES = Counter(
    "meridian_upstream_fetches_total",
    "Fetches and revalidations that this member ran, by upstream, by type (manifest, attachments, blob, tags or ping)"
    " and by result (ok, not_found, refused, rate_limited or failed).",
    upstream=(),
    type=(),
    result=(),
)
RECEIVED_BYTES = Counter(
    "meridian_upstream_received_bytes_total", "Bytes of blobs received from an upstream.", upstream=()
)
STALE_RESPONSES = Counter(
    "meridian_upstream_stale_responses_total",
    "Requests that were answered from the stored copy because a revalidation failed or took too long.",
    upstream=(),
)

METRICS = (FETCHES, RECEIVED_BYTES, STALE_RESPONSES)
