"""The part of garbage collection that each node runs: deleting from its store the blobs that belong to no repository.

`node.features.gc` removes unreferenced blobs from their repositories, and `consensus.state.gc` explains the steps.

Some blobs are protected. A file that was recently stored, or recently confirmed by a push, is kept because it may not
be in the log yet. A blob that the log has never recorded is kept for a week. So is every blob that was present when the
log was restored from an older backup, because a newer backup may still be found, or when a halted member
rejoined, because `meridian cluster salvage` may still need it.

All of this depends on clocks, so a node whose clock disagrees with the other members deletes nothing.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from consensus.errors import LogError, LogUnavailable
from consensus.model.names import Digest, StoreId
from consensus.proposer import Proposer
from consensus.state.commands import DropBlobLocations
from consensus.state.events import EventType, latest_cursor, read_events
from consensus.state.gc_queries import grace_seconds, orphaned_blobs, unlinked_and_unknown_blobs
from consensus.state.view import ReadTxn
from consensus.system import clock
from node.features.gc.controller import DIGESTS_PER_COMMAND, PAGE_SIZE, UNCONFIRMED_CLOCK, round_seconds
from node.maintenance.sweep import sweep
from node.metadata.background_reads import BackgroundReader, run_with_reader, throttle
from node.metadata.rpc import MetadataClient
from node.runtime import threads
from node.runtime.alarm import ALARM_FILE
from node.runtime.data_swap import PREVIOUS_DIRECTORY
from node.runtime.launch import ProcessSpec
from node.storage.base import NodeStore
from node.telemetry import metrics
from replication.stores import StoreError

RETRY_SECONDS = 60.0  # The longest pause after a log or store error.
MIN_AGE_SECONDS = 3600.0  # Every newly stored blob is recorded in the log within this time.
UNKNOWN_BLOB_GRACE_SECONDS = 7 * 86400.0  # A log that lacks a blob may be from an old backup.
CATCH_UP_POLL_SECONDS = 0.1
PURGE_POLL_SECONDS = 1.0

AsyncPredicate = Callable[[], Awaitable[bool]]

log = logging.getLogger(__name__)


async def run_gc(
    launch: ProcessSpec, blobs: NodeStore, metadata: MetadataClient, is_clock_in_sync: AsyncPredicate
) -> None:
    """Run the garbage collector until cancelled, or return immediately if it is disabled."""
    config = launch.config

    async def is_caught_up() -> bool:
        with suppress(LogUnavailable):
            return (await metadata.status()).caught_up
        return False

    if config.gc.grace_seconds:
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

    `keep_seconds` is the grace period. `is_clock_in_sync` returns whether this node's clock can be trusted.
    `started_ms` is the time at which the node started.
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
        self._proposer = proposer
        self._is_clock_in_sync = is_clock_in_sync
        self._keep_seconds = keep_seconds
        self._started_ms = started_ms
        self._protected_before = 0.0  # Blobs stored before this time are kept, whatever the log contains.

    async def run(self) -> None:
        """Run collection rounds until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(run_with_reader(self._state, self._collect, "garbage collection"))
            group.create_task(run_with_reader(self._state, self._delete_purged, "deletion of purged blobs"))

    async def _delete_purged(self, read_state: BackgroundReader) -> None:
        """Delete each purged blob without a grace period. The regular rounds delete any blob that this misses."""
        cursor = await read_state(latest_cursor)
        while True:
            batch = await read_state(partial(read_events, after=cursor, limit=100, types=EventType.BLOB_PURGED))
            if batch.events and await self._blobs.is_maintainer():
                # A file that is newer than the purge belongs to a later push.
                digests = [*{Digest.parse(event.digest) for event in batch.events}]
                await self._remove(read_state, digests, min(batch.events[-1].time_ms, clock.wall_ms()) / 1000)
            cursor = batch.cursor
            await asyncio.sleep(0 if batch.more else PURGE_POLL_SECONDS)

    async def _collect(self, read_state: BackgroundReader) -> None:
        pause = round_seconds(self._keep_seconds)
        while True:
            try:
                # Do this first: new pushes could soon advance a restored log past the checkpoint.
                await self._update_checkpoint(read_state)
                await asyncio.sleep(pause)
                await self._run_round(read_state)
            except (LogError, StoreError) as error:
                log.warning("gc_failed", extra={"reason": str(error)})
                await asyncio.sleep(min(RETRY_SECONDS, pause))

    async def _run_round(self, read_state: BackgroundReader) -> None:
        if not await self._is_clock_in_sync():
            log.warning("gc_failed", extra={"reason": UNCONFIRMED_CLOCK})
            return
        if not await self._blobs.is_maintainer():
            return
        remove = partial(self._remove, read_state)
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

    async def _update_checkpoint(self, read_state: BackgroundReader) -> None:
        """Save the applied index with the blobs, to detect a log that was restored from an older backup."""
        applied = await read_state(lambda txn: txn.applied)
        saved_index = restored_ms = 0
        with suppress(ValueError):
            saved_index, restored_ms = map(int, (await self._blobs.read_gc_checkpoint()).split())
        if applied != saved_index:
            restored_ms = self._started_ms if applied < saved_index else restored_ms
            await self._blobs.write_gc_checkpoint(f"{applied} {restored_ms}")
        restored_ms = max(restored_ms, await asyncio.to_thread(_rejoined_ms, self._state.parent))
        protection_expired = clock.wall_ms() / 1000 >= restored_ms / 1000 + UNKNOWN_BLOB_GRACE_SECONDS
        self._protected_before = 0.0 if protection_expired else restored_ms / 1000

    async def _remove(self, read_state: BackgroundReader, digests: list[Digest], before: float = 0.0) -> int:
        """Delete those of `digests` that belong to no repository, and return their number.

        Only files that are older than the Unix time `before` are deleted. By default, it is up to an hour ago.
        """
        started, store = clock.monotonic(), self._blobs.store_id
        before = before or clock.wall_ms() / 1000 - min(MIN_AGE_SECONDS, await read_state(self._grace_seconds))
        unreferenced, unknown = await read_state(partial(unlinked_and_unknown_blobs, digests=digests))
        old = await threads.run(self._blobs.readers, partial(self._blobs.older_than, unreferenced, before))
        old += await threads.run(
            self._blobs.readers, partial(self._blobs.older_than, unknown, before - UNKNOWN_BLOB_GRACE_SECONDS)
        )
        if self._protected_before:
            protected_cutoff = self._protected_before + self._blobs.age_margin_seconds
            protected = {
                *await threads.run(self._blobs.readers, partial(self._blobs.older_than, old, protected_cutoff))
            }
            old = [digest for digest in old if digest not in protected]
        for start in range(0, len(old), DIGESTS_PER_COMMAND):
            await self._proposer.propose(
                DropBlobLocations(store, tuple(old[start : start + DIGESTS_PER_COMMAND]), denied=False)
            )
        deletable = await read_state(partial(_deletable, store=store, digests=old)) if old else []
        removing = threads.run(self._blobs.writers, partial(self._blobs.remove_older_than, deletable, before))
        # Time spent waiting for the store also counts as a pause for the log.
        size_bytes, _ = await asyncio.gather(removing, throttle(started))
        metrics.metrics().gc_deleted_blobs.inc(len(deletable))
        metrics.metrics().gc_deleted_bytes.inc(size_bytes)
        return len(deletable)

    def _grace_seconds(self, txn: ReadTxn) -> float:
        return grace_seconds(txn, self._keep_seconds)


def _rejoined_ms(data_dir: Path) -> int:
    """Return the time at which the node last set a halted member's history aside, or 0 if it keeps none."""
    alarms = (data_dir / PREVIOUS_DIRECTORY).glob(f"*/{ALARM_FILE}")
    return max((alarm.parent.stat().st_mtime_ns // 1_000_000 for alarm in alarms), default=0)


def _deletable(txn: ReadTxn, store: StoreId, digests: list[Digest]) -> list[Digest]:
    """Return the blobs that have no location in this store and still belong to no repository."""
    located, groups = txn.blobs_in_store(store, digests), unlinked_and_unknown_blobs(txn, digests)
    return [digest for group in groups for digest in group if digest not in located]
