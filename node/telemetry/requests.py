"""Records a gateway's requests and metadata reads as metrics, access log lines and trace spans."""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter, defaultdict
from typing import TYPE_CHECKING

from consensus.system import clock
from node.config.schema import TelemetryConfig
from node.telemetry import metrics
from node.telemetry.logs import AccessLog, Debounce, timestamp
from node.telemetry.records import ReadRecord, RequestRecord
from node.telemetry.tracing import end_request_span

if TYPE_CHECKING:
    from prometheus_client import Histogram

HEALTH_ROUTE = "health"  # Load balancers poll it, so it is logged only if it fails.
METHODS = frozenset({"GET", "HEAD", "PUT", "POST", "PATCH", "DELETE", "OPTIONS"})


class RequestObserver:
    """The observer that counts, logs and traces the requests of one gateway.

    It runs for every request and must stay cheap, so it accumulates counts locally and publishes them to the metrics
    every 100 ms.
    """

    def __init__(self, process: str, telemetry: TelemetryConfig, *, descriptor: int | None = None) -> None:
        self._process = process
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

    def __call__(self, record: RequestRecord, *, is_from_peer: bool = False) -> None:
        """Record a finished request. One from another member is logged only if it fails."""
        method = record.method if record.method in METHODS else "OTHER"
        self._in_flight -= 1
        self._durations[method, record.route, record.status].append(record.seconds)
        self._bytes_in += record.bytes_in
        self._bytes_out += record.bytes_out
        self._debounce.trigger()
        trace_id = end_request_span(record.span, record) if record.span else ""
        is_routine = (is_from_peer or record.route == HEALTH_ROUTE) and record.status < 400
        if self._access_log and not is_routine:
            self._access_log.write(self._access_log_line(record, trace_id))

    def record_read(self, record: ReadRecord) -> None:
        """Record a metadata read on a cluster member, whether it was served or rejected."""
        self._reads[record.mode] += 1
        self._debounce.trigger()

    def close(self) -> None:
        """Flush pending metrics and log lines."""
        self._debounce.flush()
        if self._access_log:
            self._access_log.flush()

    def _publish(self) -> None:
        metrics.IN_FLIGHT.set(self._in_flight)
        metrics.BYTES_IN.inc(self._bytes_in)
        metrics.BYTES_OUT.inc(self._bytes_out)
        for (method, route, status), seconds in self._durations.items():
            metrics.REQUESTS.labels(method, route, str(status)).inc(len(seconds))
            _observe_all(metrics.REQUEST_SECONDS.labels(method, route), seconds)
        for mode, count in self._reads.items():
            metrics.READS.labels(mode).inc(count)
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


class PeerObserver:
    """The observer of the peer API, which passes its requests to the gateway's observer."""

    def __init__(self, observer: RequestObserver) -> None:
        self._observer = observer

    def request_started(self) -> None:
        """Record that a request's headers have arrived."""
        self._observer.request_started()

    def __call__(self, record: RequestRecord) -> None:
        """Record a finished request."""
        self._observer(record, is_from_peer=True)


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
