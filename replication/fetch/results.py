"""Logs, counts and announces the results of a fetcher's transfers."""

import logging
from collections import Counter
from dataclasses import dataclass
from typing import TYPE_CHECKING

from consensus.model.names import StoreId
from consensus.system import clock, tracing
from replication.fetch.outcomes import BytesBySource, TransferObserver, TransferRecord, failure_outcome
from replication.fetch.sources import BlobLost, BlobRequest, SourceBlocklist
from replication.fetch.stats import FetchStats
from replication.fetch.transfer import Transfer
from replication.peers.inventory import CacheIndex

if TYPE_CHECKING:
    from opentelemetry.trace import Span

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class ResultRecorder:
    """The receivers of results. `blocklist` gets the sources that sent corrupt data."""

    observe: TransferObserver
    cache_index: CacheIndex
    stats: FetchStats
    blocklist: SourceBlocklist

    def record(self, transfer: Transfer, seconds: float) -> None:
        """Record a transfer that has ended after `seconds`."""
        failure = transfer.failure
        digest = transfer.blob_request.digest
        if failure and not transfer.suspended:
            stores = sorted(transfer.used_sources or transfer.blob_request.sources)
            fields = {"digest": str(digest), "reason": str(failure), "stores": stores}
            if isinstance(failure, BlobLost):
                log.error("blob_lost", extra=fields)
            else:
                log.warning("blob_fetch_failed", extra=fields)
        if transfer.part_digests_discarded:
            log.error(
                "part_digests_invalid", extra={"digest": str(digest), "stores": sorted(transfer.blob_request.sources)}
            )
        self.blocklist.block(digest, transfer.bad_sources)

        if failure:
            outcome = "suspended" if transfer.suspended else failure_outcome(failure)
            lag_seconds = None
        else:
            outcome = "stored"
            lag_seconds = self._record_stored(transfer.blob_request)
        source_errors = {str(cause): count for cause, count in transfer.source_errors.items()}
        details = (transfer.blob_request, transfer.by_source, transfer.was_requested)
        self.observe(TransferRecord(outcome, seconds, transfer.received_bytes, source_errors, lag_seconds, *details))

    def record_batched(self, request: BlobRequest, source: StoreId, seconds: float) -> None:
        """Record a blob that a batch has stored."""
        self.stats.received_bytes += request.size_bytes
        lag_seconds = self._record_stored(request)
        by_source = BytesBySource(Counter({source: request.size_bytes}))
        self.observe(TransferRecord("stored", seconds, request.size_bytes, {}, lag_seconds, request, by_source))

    def _record_stored(self, request: BlobRequest) -> float | None:
        """Announce and count a stored blob, and return its lag in seconds, if that is known."""
        lag_seconds = _lag_seconds(request)
        self.cache_index.record_stored(request.digest)
        self.stats.record_stored(request.digest, lag_seconds)
        return lag_seconds


def describe_transfer(span: Span, transfer: Transfer) -> None:
    """Add the result of a transfer to its span."""
    span.set_attribute("meridian.blob.digest", str(transfer.blob_request.digest))
    span.set_attribute("meridian.blob.size_bytes", transfer.blob_request.size_bytes)
    span.set_attribute("meridian.blob.received_bytes", transfer.received_bytes)
    if transfer.failure and not transfer.suspended:
        tracing.mark_failed(span, failure_outcome(transfer.failure))


def _lag_seconds(request: BlobRequest) -> float | None:
    """Return for how long this node has needed the blob, or None if its push is unknown. It is never negative."""
    started_ms = max(request.pushed_ms, request.needed_ms)
    return max(0, clock.cluster_ms() - started_ms) / 1000 if request.pushed_ms else None
