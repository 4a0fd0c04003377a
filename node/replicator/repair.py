"""Fetches blobs again that the metadata records for this node's store but that are missing from it.

Blobs go missing when a disk loses files, an operator deletes them, the scrubber quarantines corrupt ones, or the store
is restored from an older backup. The node compares its store with the metadata periodically, and keeps no state about
this on disk.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec

from consensus.model.names import Digest
from consensus.state.gc_queries import recorded_blobs, unlinked_and_unknown_blobs
from consensus.state.view import ReadTxn
from consensus.system import clock
from node.metadata.background_reads import BackgroundReader, run_with_reader
from node.storage.base import NodeStore
from node.telemetry import metrics
from replication.fetch.sources import BlobRequest, Priority
from replication.peers.inventory import CacheIndex
from replication.placement.scan import build_blob_request, is_allowed
from replication.reports import MAX_LOST_DIGESTS, RepairReport

STARTUP_DELAY_SECONDS = 5.0  # Gives the other members time to advertise their cached blobs.
SCAN_INTERVAL_SECONDS = 60.0  # The minimum time between two scans of the recorded blobs.
SCAN_INTERVAL_FACTOR = 5.0  # The time between two scans is also at least this multiple of a scan's working time.
FAILURE_DELAY_SECONDS = (
    0.1  # The delay after a failed repair, which limits the log rate because each failure is logged.
)
SCAN_SLEEP_FACTOR = 4.0  # After each batch, sleep for this multiple of the time that it took.
BATCH_SIZE = 1000  # Blobs per batch.
QUEUE_SIZE = 64  # Blobs that are waiting to be fetched.

log = logging.getLogger(__name__)


class Repairer:
    """The WorkSource for blobs that are missing from the local store.

    `blobs` is the local store in `region`, and `state_dir` contains the node's metadata. `cache_index` provides the
    locations that the metadata does not record.
    """

    def __init__(self, region: str, state_dir: Path, blobs: NodeStore, cache_index: CacheIndex) -> None:
        self._region = region
        self._state_dir = state_dir
        self._blobs = blobs
        self._cache_index = cache_index
        self._queue: asyncio.Queue[BlobRequest] = asyncio.Queue(QUEUE_SIZE)
        self._in_flight: set[Digest] = set()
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
            self._delay = FAILURE_DELAY_SECONDS if tried and not stored else 0.0

    async def run(self, on_work: Callable[[], None]) -> None:
        """Scan for missing blobs until cancelled. `on_work` is called when there are blobs to fetch."""
        await run_with_reader(self._state_dir, partial(self._scan_loop, on_work), "blob repair")

    async def _scan_loop(self, on_work: Callable[[], None], read: BackgroundReader) -> None:
        await asyncio.sleep(STARTUP_DELAY_SECONDS)
        while True:
            started_at = clock.monotonic()
            waited = 0.0
            if await self._blobs.is_maintainer():
                await self._blobs.refresh_listing()
                waited = await self._scan(on_work, read)
            scan_seconds = clock.monotonic() - started_at - waited
            await asyncio.sleep(
                max(self._blobs.scan_interval_factor * SCAN_INTERVAL_SECONDS, SCAN_INTERVAL_FACTOR * scan_seconds)
            )

    async def _scan(self, on_work: Callable[[], None], read: BackgroundReader) -> float:
        """Scan the recorded blobs once, queue the missing ones, and update the report.

        Return the seconds spent waiting for room in the queue, which can be days while a whole store is refilled.
        """
        after: int | None = 0
        missing = 0
        lost = 0
        waited = 0.0
        lost_digests: list[str] = []
        while after is not None:
            started_at = clock.monotonic()
            after, requests = await read(partial(self._find_missing, after))
            scan_seconds = clock.monotonic() - started_at
            started_at += scan_seconds
            missing += len(requests)
            for request in requests:
                if request.sources or self._cache_index.locations(request.digest):
                    await asyncio.sleep(self._delay)
                    await self._queue.put(request)
                    on_work()
                else:
                    lost += 1
                    lost_digests += [str(request.digest)] if lost <= MAX_LOST_DIGESTS else []
            waited += clock.monotonic() - started_at
            await asyncio.sleep(SCAN_SLEEP_FACTOR * scan_seconds)
        metrics.metrics().lost_blobs.set(lost)
        if lost and lost != self.report.lost:
            log.error("blobs_lost", extra={"blobs": lost, "digests": lost_digests})
        self.report = RepairReport(
            compared_ms=clock.wall_ms(),
            missing=missing,
            unknown=self.report.unknown,  # Keep the old count for now, because listing the store can fail.
            repaired=self._repaired,
            lost=lost,
            lost_digests=tuple(lost_digests),
        )
        self.report = msgspec.structs.replace(self.report, unknown=await self._count_unknown(read))
        return waited

    async def _count_unknown(self, read: BackgroundReader) -> int:
        """Return the number of stored blobs that the metadata does not contain."""
        unknown = 0
        batch = list[Digest]()
        async for digest in self._blobs.digests():
            batch.append(digest)
            if len(batch) == BATCH_SIZE:
                started_at = clock.monotonic()
                unknown += len((await read(partial(unlinked_and_unknown_blobs, digests=batch)))[1])
                batch = []
                await asyncio.sleep(SCAN_SLEEP_FACTOR * (clock.monotonic() - started_at))
        return unknown + len((await read(partial(unlinked_and_unknown_blobs, digests=batch)))[1])

    def _find_missing(self, after: int, txn: ReadTxn) -> tuple[int | None, list[BlobRequest]]:
        """Return the cursor for the next batch (None at the end) and the missing blobs in this batch."""
        rows = recorded_blobs(txn, self._blobs.store_id, after, BATCH_SIZE)
        requests = [
            build_blob_request(txn, digest, size_bytes, self._blobs.store_id, Priority.REPAIR)
            for _, digest, size_bytes, is_recorded in rows
            if is_recorded and not self._blobs.contains(digest) and self._should_repair(txn, digest)
        ]
        return (rows[-1][0] if rows else None), requests

    def _should_repair(self, txn: ReadTxn, digest: Digest) -> bool:
        return bool(txn.repositories_with(digest, 1)) and is_allowed(txn, self._region, digest)
