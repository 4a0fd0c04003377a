"""Fetches blobs again that the metadata records for this node's store but that are missing from it.

Blobs go missing when a disk loses files, an operator deletes them, the scrubber quarantines corrupt ones, or the store
is restored from an older backup. The node compares its store with the metadata periodically, and keeps no state about
this on disk.
"""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from consensus.model.names import Digest
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node import pace
from node.cluster.store_listing import PackedDigests, Shard, StoreListing
from node.metadata.background_reads import LocalReader, throttle
from node.storage.base import NodeStore
from node.telemetry import metrics
from replication.fetch.sources import BlobRequest, Priority
from replication.peers.inventory import CacheIndex
from replication.peers.messages import TransferCause, TransferReason
from replication.placement.scan import build_blob_request, is_allowed
from replication.reports import MAX_LOST_DIGESTS, RepairReport
from replication.timing import RETRY_SECONDS, SCAN_SECONDS

STARTUP_DELAY_SECONDS = 5.0  # Gives the other members time to advertise their cached blobs.
QUEUE_SIZE = 64  # Blobs that are waiting to be fetched.

log = logging.getLogger(__name__)


class Repairer:
    """The WorkSource for blobs that are missing from the local store.

    `blobs` is the local store in `region`, and `listing` is its listing. `cache_index` provides the
    locations that the metadata does not record.
    """

    def __init__(self, region: str, blobs: NodeStore, listing: StoreListing, cache_index: CacheIndex) -> None:
        self._region = region
        self._listing = listing
        self._blobs = blobs
        self._cache_index = cache_index
        self._queue: asyncio.Queue[BlobRequest] = asyncio.Queue(QUEUE_SIZE)
        self._in_flight: set[Digest] = set()
        self._missing: dict[Shard, PackedDigests] = {}  # The blobs that were still missing at the last scan.
        self._repaired = 0
        self._delay = 0.0  # The delay before the next blob is queued.
        self.report = RepairReport()

    def next(self) -> BlobRequest | None:
        """Return the next blob to repair, or None."""
        with suppress(asyncio.QueueEmpty):
            request = self._queue.get_nowait()
            self._in_flight.add(request.digest)
            return request
        return None

    def on_finished(self, digest: Digest, *, stored: bool, tried: bool = True) -> None:
        """Record the result of a fetch. The next scan finds a blob again if its repair failed."""
        if digest in self._in_flight:
            self._in_flight.remove(digest)
            self._repaired += stored
            self._delay = RETRY_SECONDS if tried and not stored else 0.0

    async def run(self, on_work: Callable[[], None], read_local: LocalReader) -> None:
        """Scan for missing blobs until cancelled. `on_work` is called when there are blobs to fetch."""
        await asyncio.sleep(STARTUP_DELAY_SECONDS)
        while True:
            is_maintainer = await self._blobs.is_maintainer()
            working_seconds = await self._scan(on_work, read_local) if is_maintainer else 0.0
            await asyncio.sleep(max(SCAN_SECONDS, pace.REPAIR_SCAN.pause_after(working_seconds)))

    async def _scan(self, on_work: Callable[[], None], read_local: LocalReader) -> float:
        """Queue the missing blobs, update the report, and return the seconds of work, without waits for room."""
        started_at = clock.monotonic()
        shards = await self._listing.shards(read_local)
        compared_ms = self._listing.checked_ms
        working_seconds = clock.monotonic() - started_at

        missing = 0
        lost = 0
        lost_digests: list[str] = []
        self._missing = {shard: self._missing.get(shard, shard.missing) for shard in shards}
        for shard, digests in self._missing.items():
            if not digests:
                continue
            started_at = clock.monotonic()
            requests = await read_local(partial(self._build_requests, list(digests)))
            self._missing[shard] = PackedDigests.of([request.digest.packed for request in requests])
            await throttle(started_at)
            working_seconds += clock.monotonic() - started_at

            missing += len(requests)
            for request in requests:
                if request.sources or self._cache_index.locations(request.digest):
                    await asyncio.sleep(self._delay)
                    await self._queue.put(request)
                    on_work()
                else:
                    lost += 1
                    if lost <= MAX_LOST_DIGESTS:
                        lost_digests.append(str(request.digest))

        metrics.LOST_BLOBS.set(lost)
        if lost and lost != self.report.lost:
            log.error("blobs_lost", extra={"blobs": lost, "digests": lost_digests})
        self.report = RepairReport(
            compared_ms=compared_ms,
            missing=missing,
            unknown=sum(len(shard.unknown) for shard in shards),
            repaired=self._repaired,
            lost=lost,
            lost_digests=tuple(lost_digests),
        )
        return working_seconds

    def _build_requests(self, digests: list[Digest], txn: ReadTxn) -> list[BlobRequest]:
        """Return a request for each of the blobs that is still missing, and that still belongs in this store."""
        store = self._blobs.store_id
        reason = TransferReason(TransferCause.REPAIR)
        requests = []
        for digest in sorted(txn.blobs_in_store(store, digests)):
            metadata = txn.blob_metadata(digest)
            belongs_here = bool(txn.repositories_with(digest, 1)) and is_allowed(txn, self._region, digest)
            if metadata and belongs_here and not self._blobs.contains(digest):
                requests.append(
                    build_blob_request(txn, digest, metadata.size_bytes, store, Priority.REPAIR, reason=reason)
                )
        return requests
