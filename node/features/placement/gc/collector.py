"""The part of garbage collection that each node runs: deleting from its store the blobs that belong to no repository.

`node.features.placement.gc` removes unreferenced blobs from their repositories, and `consensus.state.gc` explains the
steps.

Only a blob whose removal the log has recorded is deleted. Others are counted (see `gc.unknown`). A file
that was recently stored, or recently confirmed by a push, is kept because that push may not be in the log yet.

Ages depend on clocks, so a node whose clock disagrees with the other members deletes only purged blobs.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from consensus.errors import CursorExpired, CursorUnknown, LogError, LogUnavailable
from consensus.model.names import Digest
from consensus.proposer import Proposer
from consensus.state.events import EventBatch, EventType, read_events
from consensus.state.gc_queries import grace_seconds, orphaned_blobs, unlinked_and_unknown_blobs
from consensus.state.view import ReadTxn
from consensus.system import atomic_file, clock
from node.cluster.store_owner import StoreGuard
from node.features.placement.gc.controller import (
    MAX_ROUND_SECONDS,
    PAGE_SIZE,
    UNCONFIRMED_CLOCK,
    round_seconds,
)
from node.features.placement.gc.erasure import BlobEraser
from node.features.placement.gc.sweep import sweep
from node.features.placement.gc.unknown import UnknownContentScan
from node.metadata.background_reads import BackgroundReader, run_with_reader, throttle
from node.metadata.rpc import MetadataClient
from node.runtime import threads
from node.runtime.launch import ProcessSpec
from node.storage import protection
from node.storage.base import NodeStore, age_cutoff
from node.telemetry import metrics
from replication.stores import StoreError

RETRY_SECONDS = 60.0  # The longest pause after a log or store error.
MIN_AGE_SECONDS = 3600.0  # Every newly stored blob is recorded in the log within this time.
PURGE_CURSOR_FILE = "purge-cursor"  # The cursor of the last event up to which purged blobs have been deleted.
CATCH_UP_POLL_SECONDS = 0.1
PURGE_POLL_SECONDS = 1.0

AsyncPredicate = Callable[[], Awaitable[bool]]

log = logging.getLogger(__name__)


async def run_gc(
    launch: ProcessSpec, blobs: NodeStore, metadata: MetadataClient, is_clock_in_sync: AsyncPredicate, guard: StoreGuard
) -> None:
    """Wait until the store is bound to the cluster, and then run the garbage collector until cancelled."""
    await guard.is_bound.wait()
    config = launch.config

    async def is_caught_up() -> bool:
        with suppress(LogUnavailable):
            return (await metadata.status()).caught_up
        return False

    # Until the log has been replayed after a power loss, the state would look like a restored older backup.
    while not await is_caught_up():  # noqa: ASYNC110
        await asyncio.sleep(CATCH_UP_POLL_SECONDS)
    proposer = Proposer(metadata, f"{config.node.name}/gc")
    await GarbageCollector(
        config.data / "state",
        blobs,
        proposer,
        is_clock_in_sync=is_clock_in_sync,
        keep_seconds=config.gc.grace_seconds,
        started_ms=launch.started_ms,
    ).run()


class GarbageCollector:
    """The garbage collector of one node.

    `keep_seconds` is the grace period, or 0 to delete only purged blobs. `is_clock_in_sync` returns whether this node's
    clock can be trusted. `started_ms` is the time at which the node started.
    """

    def __init__(
        self,
        state: Path,
        blobs: NodeStore,
        proposer: Proposer,
        *,
        is_clock_in_sync: AsyncPredicate,
        keep_seconds: float,
        started_ms: int,
    ) -> None:
        self._state = state
        self._blobs = blobs
        self._jumps = clock.ClockJumps()
        self._proposer = proposer
        self._is_clock_in_sync = is_clock_in_sync
        self._keep_seconds = keep_seconds
        self._started_ms = started_ms
        self._pause_seconds = round_seconds(keep_seconds) or MAX_ROUND_SECONDS
        self._has_checkpoint = asyncio.Event()

    async def run(self) -> None:
        """Run collection rounds until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(run_with_reader(self._state, self._collect, "garbage collection"))
            group.create_task(run_with_reader(self._state, self._delete_purged, "deletion of purged blobs"))
            group.create_task(run_with_reader(self._state, self._count_unknown, "search for unknown blobs"))

    def _eraser(self, read_state: BackgroundReader) -> BlobEraser:
        return BlobEraser(self._state.parent, self._blobs, self._proposer, read_state)

    async def _count_unknown(self, read_state: BackgroundReader) -> None:
        await self._has_checkpoint.wait()
        reported = 0
        while True:
            scan = UnknownContentScan(self._eraser(read_state), self._keep_seconds)
            await scan.run()
            count = scan.blobs - scan.recent_blobs + scan.objects
            if count > reported:
                log.warning("unknown_blobs_kept", extra={"blobs": count, "size_bytes": scan.size_bytes})
            reported = count
            await asyncio.sleep(self._pause_seconds * self._blobs.scan_interval_factor)

    async def _delete_purged(self, read_state: BackgroundReader) -> None:
        """Delete each purged blob without a grace period, including those that were purged while the node was down."""
        await self._has_checkpoint.wait()
        cursor_file = self._state / PURGE_CURSOR_FILE
        cursor = None
        with suppress(FileNotFoundError, ValueError):
            cursor = int(cursor_file.read_bytes())
        while True:
            batch = await read_state(partial(_purge_events, after=cursor))
            if batch.events:
                # A blob that was purged before the log was replaced may have been pushed again in the lost history.
                replaced_ms = await protection.protected_before_ms(self._blobs, self._state.parent)
                purges = [event for event in batch.events if _follows_replacement(event.time_ms, replaced_ms)]
                digests = {Digest.parse(event.digest) for event in purges}
                await self._eraser(read_state).purge([*digests])
                await asyncio.to_thread(atomic_file.put, cursor_file, str(batch.cursor).encode())
            cursor = batch.cursor
            await asyncio.sleep(0 if batch.more else PURGE_POLL_SECONDS)

    async def _collect(self, read_state: BackgroundReader) -> None:
        while True:
            try:
                # Do this first: new pushes could soon advance a restored log past the checkpoint.
                applied = await read_state(lambda txn: txn.applied)
                await protection.update_checkpoint(self._blobs, applied, self._started_ms)
                self._has_checkpoint.set()
                await asyncio.sleep(self._pause_seconds)
                if self._keep_seconds:
                    await self._run_round(read_state)
            except (LogError, StoreError) as error:
                log.warning("gc_failed", extra={"reason": str(error)})
                await asyncio.sleep(min(RETRY_SECONDS, self._pause_seconds))

    async def _run_round(self, read_state: BackgroundReader) -> None:
        min_age_seconds = min(MIN_AGE_SECONDS, await read_state(self._grace_seconds))
        # The whole round uses the time that is checked, even if the clock jumps later.
        before = age_cutoff(self._jumps, min_age_seconds)
        if not await self._is_clock_in_sync():
            log.warning("gc_failed", extra={"reason": UNCONFIRMED_CLOCK})
            return
        if not await self._blobs.is_maintainer():
            return
        protected_ms = await protection.protected_before_ms(self._blobs, self._state.parent)
        remove = partial(self._remove, read_state, before=before, protected_ms=protected_ms)
        if removed := await sweep(self._orphans(read_state), remove) + await sweep(self._blobs.digests(), remove):
            log.info("gc_completed", extra={"blobs": removed})

    async def _orphans(self, read_state: BackgroundReader) -> AsyncIterator[Digest]:
        """Yield the blobs that the log locates in this store and that belong to no repository.

        They are yielded in the order in which they were recorded, so the rows changed by one command are adjacent in
        the database. In the store's order each row would be on a different page, and pushes would wait while those
        pages are written.
        """
        after: int | None = 0
        while after is not None:
            started = clock.monotonic()
            found, after = await read_state(
                partial(orphaned_blobs, store=self._blobs.store_id, after=after, limit=PAGE_SIZE)
            )
            await throttle(started)
            for digest in found:
                yield digest

    async def _remove(
        self, read_state: BackgroundReader, digests: list[Digest], *, before: float, protected_ms: int
    ) -> int:
        """Delete those of `digests` that the log has removed from all repositories, and return their number.

        Only blobs that were stored between the Unix times `protected_ms` and `before` (in seconds) are deleted.
        """
        started = clock.monotonic()
        unreferenced, _ = await read_state(partial(unlinked_and_unknown_blobs, digests=digests))
        old = await threads.run(self._blobs.readers, partial(self._blobs.older_than, unreferenced, before))
        if protected_ms:
            protected = {*await self._blobs.stored_before(old, protected_ms / 1000)}
            old = [digest for digest in old if digest not in protected]
        deletable = await self._eraser(read_state).release(old)
        removing = threads.run(self._blobs.writers, partial(self._blobs.remove_older_than, deletable, before))
        # Time spent waiting for the store also counts as a pause for the log.
        size_bytes, _ = await asyncio.gather(removing, throttle(started))
        metrics.metrics().gc_deleted_blobs.inc(len(deletable))
        metrics.metrics().gc_deleted_bytes.inc(size_bytes)
        return len(deletable)

    def _grace_seconds(self, txn: ReadTxn) -> float:
        return grace_seconds(txn, self._keep_seconds)


def _follows_replacement(time_ms: int, replaced_ms: int) -> bool:
    """Return whether an event is known to be newer than the replacement of the log, or there was no replacement."""
    if not replaced_ms:
        return True
    return time_ms >= replaced_ms and not clock.is_future(time_ms, clock.cluster_ms())


def _purge_events(txn: ReadTxn, after: int | None) -> EventBatch:
    """Return the next purges of blobs. If the cursor `after` is not valid any more, start at the oldest event."""
    try:
        return read_events(txn, after, PAGE_SIZE, types=EventType.BLOB_PURGED)
    except (CursorExpired, CursorUnknown):
        return _purge_events(txn, None)
