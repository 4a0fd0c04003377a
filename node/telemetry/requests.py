"""Records a gateway's requests and metadata reads as metrics, access log lines and trace spans."""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter, defaultdict
from typing import TYPE_CHECKING

from consensus.system import clock
from node.config.schema import TelemetryConfig
from node.telemetry.logs import AccessLog, Debounce, timestamp
from node.telemetry.metrics import metrics
from node.telemetry.records import ReadRecord, RequestRecord
from node.telemetry.tracing import end_request_span

if TYPE_CHECKING:
    from prometheus_client import Histogram

# Routes that other members and load balancers poll. Successful requests to them are left out of the access log.
POLLED_ROUTES = frozenset(
    {"version", "inventory", "replication", "blob_presence", "fetches", "upload_tail", "upload_mirrors"}
    | {"health", "member_health", "call_back"}
)
METHODS = frozenset({"GET", "HEAD", "PUT", "POST", "PATCH", "DELETE", "OPTIONS"})


class RequestObserver:
    """The observer that counts, logs and traces the requests of one gateway.

    It runs for every request and must stay cheap, so it accumulates counts locally and publishes them to the metrics
    every 100 ms.
    """

    def __init__(self, process: str, telemetry: TelemetryConfig, *, descriptor: int | None = None) -> None:
        self._process = process
        self._metrics = metrics()
        self._access_log = AccessLog(descriptor) if telemetry.access_log else None
        self._debounce = Debounce(self._publish)
        self._in_flight = 0
        self._durations: defaultdict[tuple[str, str, int], list[float]] = defaultdict(list)  # Durations in seconds.
        self._reads = Counter[str]()
        self._bytes_in = 0
        self._bytes_out = 0

    def request_started(self) -> None:
        """Record that a request's headers have arrived. The observer must be called when the request ends."""
        self._in_flight += 1
        self._debounce.trigger()

    def __call__(self, record: RequestRecord) -> None:
        """Record a finished request."""
        method = record.method if record.method in METHODS else "OTHER"
        self._in_flight -= 1
        self._durations[method, record.route, record.status].append(record.seconds)
        self._bytes_in += record.bytes_in
        self._bytes_out += record.bytes_out
        self._debounce.trigger()
        trace_id = end_request_span(record.span, record) if record.span else ""
        if self._access_log and (record.route not in POLLED_ROUTES or record.status >= 400):
            self._access_log.write(self._access_log_line(record, trace_id))

    def record_read(self, record: ReadRecord) -> None:
        """Record a metadata read on a cluster member, whether it was served or rejected."""
        self._reads[record.mode] += 1
        if seconds := record.read_index_seconds + record.stable_wait_seconds:
            self._metrics.read_wait_seconds.labels(record.mode).observe(seconds)
        self._debounce.trigger()

    def close(self) -> None:
        """Flush pending metrics and log lines."""
        self._debounce.flush()
        if self._access_log:
            self._access_log.flush()

    def _publish(self) -> None:
        self._metrics.in_flight.set(self._in_flight)
        self._metrics.bytes_in.inc(self._bytes_in)
        self._metrics.bytes_out.inc(self._bytes_out)
        for (method, route, status), seconds in self._durations.items():
            self._metrics.requests.labels(method, route, str(status)).inc(len(seconds))
            _observe_all(self._metrics.request_seconds.labels(method, route), seconds)
        for mode, count in self._reads.items():
            self._metrics.reads.labels(mode).inc(count)
        self._reads.clear()
        self._bytes_in = self._bytes_out = 0
        self._durations.clear()

    def _access_log_line(self, record: RequestRecord, trace_id: str) -> dict[str, object]:
        line: dict[str, object] = {
            "time": timestamp(clock.wall_ms()),
            "level": "info",
            "process": self._process,
            "event": "request",
            "request_id": record.request_id,
            "client": record.client,
            "method": record.method,
            "route": record.route,
            "repository": record.repository,
            "status": record.status,
            "seconds": round(record.seconds, 6),
            "bytes_in": record.bytes_in,
            "bytes_out": record.bytes_out,
        }
        if trace_id:
            line["trace_id"] = trace_id
        return line


def _observe_all(histogram: Histogram, values: list[float]) -> None:
    """Add all `values` to the histogram at once.

    The library has no batch method, and each call of `observe` takes two locks and makes two writes.
    """
    values.sort()
    histogram._sum.inc(sum(values))
    counted = 0
    for bound, bucket in zip(histogram._upper_bounds, histogram._buckets, strict=True):
        if in_bucket := bisect_right(values, bound) - counted:
            bucket.inc(in_bucket)
            counted += in_bucket
