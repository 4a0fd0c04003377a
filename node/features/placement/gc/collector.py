"""The part of garbage collection that each node runs: deleting from its store the blobs that belong to no repository.

The module `controller` removes unreferenced blobs from their repositories (see `consensus.state.apply.gc`).

Only a blob whose removal the log has recorded is deleted. Others are counted (see `gc.unknown`). A file
that was recently stored, or recently confirmed by a push, is kept because that push may not be in the log yet.

Ages depend on clocks, so a node whose clock disagrees with the other members deletes only purged blobs.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import AsyncIterator, Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path

from consensus.errors import CursorUnknown, LogError
from consensus.model.names import Digest
from consensus.state.read.events import EventType
from consensus.state.read.gc_queries import grace_seconds, orphaned_blobs, unlinked_and_unknown_blobs
from consensus.system import atomic_file, clock
from consensus.system.tasks import task_group
from node.cluster.settings import current_settings
from node.features.placement.gc.ages import AgeCheck
from node.features.placement.gc.controller import PAGE_SIZE, UNCONFIRMED_CLOCK, wait_for_round
from node.features.placement.gc.erasure import BlobEraser
from node.features.placement.gc.metrics import GC_DELETED_BLOBS
from node.features.placement.gc.refused import delete_refused_uploads
from node.features.placement.gc.sweep import sweep
from node.features.placement.gc.unknown import UnknownContentScan
from node.management.controllers import Controller, ControllerContext
from node.metadata.background_reads import throttle
from node.metadata.jobs import run_with_restarts
from node.runtime import threads
from node.storage import protection
from node.storage.base import age_cutoff
from replication.stores import StoreError

MIN_AGE_SECONDS = 3600.0  # Every newly stored blob is recorded in the log within this time.
LISTING_POLL_SECONDS = 10.0
PURGE_CURSOR_FILE = "purge-cursor"  # The cursor of the last event up to which purged blobs have been deleted.

log = logging.getLogger(__name__)


async def collect_store(context: ControllerContext) -> None:
    """Wait until the store is bound to the cluster, and then run the garbage collector until cancelled."""
    await context.store_guard.is_bound.wait()
    # Until the log has been replayed after a power loss, the state would look like a restored older backup.
    await context.state_watch.until_caught_up()
    await GarbageCollector(context).run()


class GarbageCollector:
    """The garbage collector of one node. With a grace period of 0, it deletes only purged blobs."""

    def __init__(self, context: ControllerContext) -> None:
        self._context = context
        self._blobs = context.blobs
        self._read_local = context.read_local
        self._listing = context.this_member.listing
        self._eraser = BlobEraser(
            context.config.data, context.blobs, context.proposer, context.read_local, context.intents.lookup
        )
        self._ages = AgeCheck(context.blobs)
        self._jumps = clock.ClockJumps()

    async def run(self) -> None:
        """Run collection rounds until cancelled."""
        # Do this first: new pushes could soon advance a restored log past the checkpoint.
        await self._update_checkpoint()
        async with task_group() as group:
            for job in (self._collect, self._follow_purges, self._count_unknown, self._delete_refused):
                group.create_task(run_with_restarts(self._context.name, job))

    async def _delete_refused(self) -> None:
        await delete_refused_uploads(self._context, self._eraser)

    async def _update_checkpoint(self) -> None:
        applied = await self._read_local(lambda txn: txn.applied)
        await protection.update_checkpoint(self._blobs, applied, self._context.started_ms)

    async def _count_unknown(self) -> None:
        """Count after each round on a disk, and after each listing of a bucket."""
        settings = await self._read_local(current_settings)
        reported = 0
        counted_ms = 0
        while True:
            await self._listing.shards(self._read_local)
            if self._listing.checked_ms != counted_ms:
                scan = UnknownContentScan(self._eraser, settings)
                # The data objects need a listing of their own, which a node that has just started leaves out.
                await scan.run(self._listing, with_objects=bool(counted_ms))
                if scan.kept > reported:
                    log.warning("unknown_blobs_kept", extra={"blobs": scan.kept, "size_bytes": scan.size_bytes})
                reported = scan.kept
                counted_ms = self._listing.checked_ms
            settings = await wait_for_round(
                self._context, math.inf if self._blobs.stores_locally else LISTING_POLL_SECONDS
            )

    async def _follow_purges(self) -> None:
        """Delete each purged blob without a grace period, including those that were purged while the node was down."""
        cursor_file = self._context.config.data / "state" / PURGE_CURSOR_FILE
        cursor = None
        with suppress(FileNotFoundError, ValueError):
            cursor = int(cursor_file.read_bytes())
        try:
            await self._delete_purged(cursor, cursor_file)
        except CursorUnknown:  # The log has been replaced.
            await self._delete_purged(None, cursor_file)

    async def _delete_purged(self, cursor: int | None, cursor_file: Path) -> None:
        async for batch in self._context.events(EventType.BLOB_PURGED, cursor=cursor, limit=PAGE_SIZE):
            if not batch.events:
                continue
            # A blob that was purged before the log was replaced may have been pushed again in the lost history.
            replaced_ms = await protection.protected_before_ms(self._blobs, self._context.config.data)
            purges = [event for event in batch.events if _follows_replacement(event.time_ms, replaced_ms)]
            digests = {Digest.parse(event.digest) for event in purges}
            await self._eraser.purge(list(digests))
            await asyncio.to_thread(atomic_file.put, cursor_file, str(batch.cursor).encode())

    async def _collect(self) -> None:
        while True:
            settings = await wait_for_round(self._context)
            try:
                await self._update_checkpoint()
                if settings.gc_grace_seconds:
                    await self._run_round(settings.gc_grace_seconds)
            except (LogError, StoreError) as error:
                log.warning("gc_failed", extra={"reason": str(error)})

    async def _run_round(self, keep_seconds: float) -> None:
        extended_seconds = await self._read_local(partial(grace_seconds, keep_seconds=keep_seconds))
        # The whole round uses the time that is checked, even if the clock jumps later.
        before = age_cutoff(self._jumps, min(MIN_AGE_SECONDS, extended_seconds))
        if not await self._context.is_clock_in_sync():
            log.warning("gc_failed", extra={"reason": UNCONFIRMED_CLOCK})
            return
        if not await self._blobs.is_maintainer():
            return

        protected_ms = await protection.protected_before_ms(self._blobs, self._context.config.data)
        remove = partial(self._remove, keep_seconds=keep_seconds, before=before, protected_ms=protected_ms)
        removed = await sweep(self._orphans(), remove)
        removed += await sweep(self._unlinked_files(), remove)
        if removed:
            log.info("gc_completed", extra={"blobs": removed})

    async def _unlinked_files(self) -> AsyncIterator[Digest]:
        """Yield the stored blobs that belong to no repository, including the cached ones."""
        for shard in await self._listing.shards(self._read_local):
            if shard.unlinked:  # An earlier round may have deleted them since the listing.
                for digest in await threads.run(self._blobs.readers, partial(self._still_listed, shard.unlinked)):
                    yield digest

    def _still_listed(self, digests: Iterable[Digest]) -> list[Digest]:
        return [digest for digest in digests if self._blobs.was_listed(digest)]

    async def _orphans(self) -> AsyncIterator[Digest]:
        """Yield the blobs that the log locates in this store and that belong to no repository.

        They are yielded in the order in which they were recorded, so the rows changed by one command are adjacent in
        the database. In the store's order each row would be on a different page, and pushes would wait while those
        pages are written.
        """
        after: int | None = 0
        while after is not None:
            started = clock.monotonic()
            found, after = await self._read_local(
                partial(orphaned_blobs, store=self._blobs.store_id, after=after, limit=PAGE_SIZE)
            )
            await throttle(started)
            for digest in found:
                yield digest

    async def _remove(self, digests: list[Digest], *, keep_seconds: float, before: float, protected_ms: int) -> int:
        """Delete those of `digests` that the log has removed from all repositories, and return their number.

        Only blobs that were stored between the Unix times `protected_ms` and `before` (in seconds) are deleted.
        Nothing is deleted if the grace period is no longer `keep_seconds`, so that an operator can stop a long round.
        """
        settings = await self._read_local(current_settings)
        if settings.gc_grace_seconds != keep_seconds:
            return 0

        started = clock.monotonic()
        unreferenced, _ = await self._read_local(partial(unlinked_and_unknown_blobs, digests=digests))
        old = await self._ages.older_than(unreferenced, before)
        if protected_ms:
            protected = {*await self._blobs.stored_before(old, protected_ms / 1000)}
            old = [digest for digest in old if digest not in protected]

        deletable = await self._eraser.release(old)
        removing = threads.run(self._blobs.writers, partial(self._blobs.remove_older_than, deletable, before))
        # Time spent waiting for the store also counts as a pause for the log.
        await asyncio.gather(removing, throttle(started))
        GC_DELETED_BLOBS.inc(len(deletable))
        return len(deletable)


def _follows_replacement(time_ms: int, replaced_ms: int) -> bool:
    """Return whether an event is known to be newer than the replacement of the log, or there was no replacement."""
    if not replaced_ms:
        return True
    return time_ms >= replaced_ms and not clock.is_future(time_ms, clock.cluster_ms())


CONTROLLER = Controller("store-gc", collect_store, on_every_member=True)
