"""Logs and counts the results of fetches, and measures the rates of active transfers."""

import logging
from collections import Counter, deque
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from consensus.model.names import Digest, StoreId
from consensus.system import clock
from replication.fetch.outcomes import BytesBySource, TransferObserver, TransferRecord, failure_outcome
from replication.fetch.sources import BlobLost, BlobRequest
from replication.fetch.transfer import Transfer
from replication.reports import (
    MAX_FAILURES,
    MAX_LAG_SAMPLES,
    MAX_REASON_CHARACTERS,
    RATE_SECONDS,
    FailureReport,
    LagReport,
    MemberReport,
    ReplicatorReport,
    SourceReport,
    TotalsReport,
    TransferReport,
)
from replication.timing import RECHECK_SECONDS

log = logging.getLogger(__name__)


class _Sample(NamedTuple):
    time: float
    total: int


class RateMeter:
    """The rate of increase of a counter over the last `seconds`."""

    def __init__(self, now: float, total: int = 0, *, seconds: float = RATE_SECONDS) -> None:
        self._samples = deque([_Sample(now, total)])
        self._window_seconds = seconds

    def sample(self, now: float, total: int) -> None:
        """Record the counter's current value. Samples that are too close together are merged."""
        samples = self._samples
        if len(samples) > 1 and now - samples[-2].time < RECHECK_SECONDS:
            samples.pop()
        samples.append(_Sample(now, total))
        while len(samples) > 2 and now - samples[1].time >= self._window_seconds:
            samples.popleft()

    @property
    def seconds(self) -> float:
        """The time span that the retained samples cover."""
        return self._samples[-1].time - self._samples[0].time

    @property
    def rate(self) -> float:
        """The average increase per second."""
        increase = self._samples[-1].total - self._samples[0].total
        return increase / self.seconds if self.seconds > 0 else 0.0


class FetchStats:
    """The statistics of one fetcher since it started. `observe` gets each result."""

    def __init__(self, observe: TransferObserver = lambda _: None) -> None:
        self._observe = observe
        self._since_ms = clock.wall_ms()
        self.misses = 0
        self._stored = 0
        self._received_bytes = 0
        self._failed: Counter[str] = Counter()
        self._failures: dict[Digest, FailureReport] = {}  # Newest last.
        self._lags: deque[float] = deque(maxlen=MAX_LAG_SAMPLES)
        self._meters: dict[Transfer, RateMeter] = {}

    def sample(self, transfers: Iterable[Transfer]) -> None:
        """Sample the progress of the transfers. Call this about once a second."""
        now = clock.monotonic()
        for transfer in transfers:
            self._meters.setdefault(transfer, RateMeter(transfer.started_at)).sample(now, transfer.received_bytes)

    def record_end(self, transfer: Transfer) -> None:
        """Record that a transfer has ended, successfully or not."""
        self._meters.pop(transfer, None)
        self._received_bytes += transfer.received_bytes
        if transfer.failure:
            self.record_failure(transfer.blob_request.digest, transfer.failure)

    def record_result(self, transfer: Transfer, seconds: float) -> None:
        """Log and count a transfer that has ended after `seconds`."""
        request = transfer.blob_request
        failure = transfer.failure
        if failure and not transfer.suspended:
            stores = sorted(transfer.used_sources or request.sources)
            fields = {"digest": str(request.digest), "reason": str(failure), "stores": stores}
            if isinstance(failure, BlobLost):
                log.error("blob_lost", extra=fields)
            else:
                log.warning("blob_fetch_failed", extra=fields)
        if transfer.part_digests_discarded:
            log.error("part_digests_invalid", extra={"digest": str(request.digest), "stores": sorted(request.sources)})

        outcome = "stored"
        if failure:
            outcome = "suspended" if transfer.suspended else failure_outcome(failure)
        lag_seconds = None if failure else self.record_stored(request)
        source_errors = {str(cause): count for cause, count in transfer.source_errors.items()}
        details = (request, transfer.by_source, transfer.was_requested)
        self._observe(TransferRecord(outcome, seconds, transfer.received_bytes, source_errors, lag_seconds, *details))

    def record_batched(self, request: BlobRequest, source: StoreId, seconds: float) -> None:
        """Count a blob that a batch has stored."""
        self._received_bytes += request.size_bytes
        lag_seconds = self.record_stored(request)
        by_source = BytesBySource(Counter({source: request.size_bytes}))
        self._observe(TransferRecord("stored", seconds, request.size_bytes, {}, lag_seconds, request, by_source))

    def record_stored(self, request: BlobRequest) -> float | None:
        """Count a stored blob. Return for how many seconds this node has needed it, or None if its push is unknown."""
        self._stored += 1
        self._failures.pop(request.digest, None)
        if not request.pushed_ms:
            return None
        lag_ms = clock.cluster_ms() - max(request.pushed_ms, request.needed_ms)
        self._lags.append(max(0, lag_ms) / 1000)
        return self._lags[-1]

    def record_failure(self, digest: Digest, error: Exception) -> None:
        """Record a failure to fetch the blob."""
        cause = type(error).__name__
        self._failed[cause] += 1
        previous = self._failures.pop(digest, None)
        self._failures[digest] = FailureReport(
            digest=str(digest),
            cause=cause,
            reason=str(error)[:MAX_REASON_CHARACTERS],
            attempts=previous.attempts + 1 if previous else 1,
            at_ms=clock.wall_ms(),
        )
        if len(self._failures) > MAX_FAILURES:
            del self._failures[next(iter(self._failures))]

    def report(
        self, transfers: Iterable[Transfer], *, pid: int, waiting: Iterable[Digest], members: Sequence[MemberReport]
    ) -> ReplicatorReport:
        """Build the replicator's report. `members` lists the known peers and their stores."""
        names = {peer.store: peer.member for peer in members}
        active = tuple(transfers)
        self.sample(active)
        totals = TotalsReport(
            misses=self.misses,
            stored=self._stored,
            failed=dict(self._failed),
            received_bytes=self._received_bytes + sum(transfer.received_bytes for transfer in active),
        )
        return ReplicatorReport(
            pid=pid,
            since_ms=self._since_ms,
            waiting=tuple(map(str, waiting)),
            transfers=tuple(self._describe(transfer, names) for transfer in active),
            totals=totals,
            failures=tuple(reversed(self._failures.values())),
            lag=_lag(self._lags),
            members=tuple(members),
        )

    def _describe(self, transfer: Transfer, names: Mapping[str, str]) -> TransferReport:
        requests = Counter(request.source for request in transfer.requests)
        return TransferReport(
            digest=str(transfer.blob_request.digest),
            size_bytes=transfer.blob_request.size_bytes,
            received_bytes=transfer.download.pieces.received_bytes if transfer.download else 0,
            verified_bytes=max(
                transfer.hashed_bytes, transfer.download.pieces.verified_bytes if transfer.download else 0
            ),
            bytes_per_second=round(self._meters[transfer].rate, 1),
            seconds=round(clock.monotonic() - transfer.started_at, 3),
            readers=len(transfer.subscriptions),
            requests=len(transfer.requests),
            sources=tuple(
                SourceReport(store=store, member=names.get(store, ""), requests=requests[store])
                for store in sorted({*requests, *transfer.used_sources})
            ),
            source_errors={str(cause): count for cause, count in transfer.source_errors.items()},
        )


def _lag(lags: Iterable[float]) -> LagReport:
    ordered = sorted(lags)

    def percentile(fraction: float) -> float | None:
        if not ordered:
            return None
        rank = min(len(ordered) - 1, int(fraction * len(ordered)))
        return round(ordered[rank], 3)

    return LagReport(count=len(ordered), p50_seconds=percentile(0.5), p99_seconds=percentile(0.99))
