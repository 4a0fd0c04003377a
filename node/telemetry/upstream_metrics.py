"""The metrics of the pull-through cache. Access them as `metrics().upstreams`."""

from __future__ import annotations


class UpstreamMetrics:
    """The declarations. Only `node.telemetry.metrics` may create an instance, because doing so imports the library."""

    def __init__(self) -> None:
        from prometheus_client import Counter

        self.fetches = Counter(
            "meridian_upstream_fetches_total",
            "Fetches and revalidations that this member ran, by upstream, by type (manifest, attachments, blob, tags "
            "or ping) and by result (ok, not_found, refused, rate_limited or failed).",
            ["upstream", "type", "result"],
        )
        self.received_bytes = Counter(
            "meridian_upstream_received_bytes_total", "Bytes of blobs received from an upstream.", ["upstream"]
        )
        self.stale_responses = Counter(
            "meridian_upstream_stale_responses_total",
            "Requests that were answered from the stored copy because a revalidation failed or took too long.",
            ["upstream"],
        )
