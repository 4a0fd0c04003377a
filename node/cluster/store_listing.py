"""The listing of a node's store, compared with the state (decision 58).

The inventory, repair, eviction, garbage collection and residency all take their candidates from here. The listing is
divided into shards by the start of the digest. On a disk, a shard is listed again only if its directory or one of its
blobs in the state has changed, and a pause follows in proportion to that work. For a bucket, this module makes no
request: it reads the listing that `node.maintenance.bucket_cleanup` keeps for all processes.

A listing is always somewhat out of date. Check the state and the file again before deleting or fetching a blob.
"""

import asyncio
import logging
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from consensus.model.names import Digest
from consensus.state.read.gc_queries import (
    BlobCursor,
    BlobInStore,
    blobs_with_prefix,
    changed_prefixes,
    newest_blob_in_store,
)
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.metadata.background_reads import LocalReader, throttle
from node.runtime import threads
from node.storage.base import NodeStore
from node.storage.filesystem import SHARD_PREFIXES, SHARDS, FilesystemStore
from replication.stores import StoreFailed, StoreUnavailable
from replication.timing import FULL_SCAN_SECONDS

PAUSE_SECONDS_PER_BLOB = 0.012  # This keeps the listing of a busy disk below 0.2% of a core.
LOSS_CHECK_BLOBS = 1000  # The newest blobs, among which a `LossCheck` looks for one that its store has.
MAX_CHANGED_BLOBS = 10_000  # More changes affect nearly every shard, so they are not read one by one.
BLOBS_PER_READ = 2000  # Shards are compared together until they have this many blobs.

PREFIX_BYTES = len(SHARD_PREFIXES[0])

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class PackedDigests:
    """Digests of one algorithm in a single byte string, which needs a fifth of the memory of a list."""

    content: bytes
    count: int

    @classmethod
    def of(cls, packed_digests: Collection[bytes]) -> PackedDigests:
        """Join values of `Digest.packed`, in sorted order."""
        return cls(b"".join(sorted(packed_digests)), len(packed_digests))

    def packed(self) -> list[bytes]:
        """Return the digests in their packed form."""
        if not self.count:
            return []
        width = len(self.content) // self.count
        return [self.content[start : start + width] for start in range(0, len(self.content), width)]

    def __iter__(self) -> Iterator[Digest]:
        return map(Digest.from_bytes, self.packed())

    def __len__(self) -> int:
        return self.count


@dataclass(frozen=True, slots=True, eq=False)
class Shard:
    """The differences between the store and the state, for the packed digests that start with `prefix`.

    Shards are compared by identity: a shard that has not been listed again is the same object.

    Attributes:
        cached: The stored blobs that the state knows, but does not record in this store.
        unknown: The stored blobs that the state has never known.
        unlinked: The stored blobs that the state knows, and that belong to no repository.
        missing: The blobs of repositories that are recorded in this store, but were not listed.
        problem: The reason why the directory could not be listed, or "". No blob of the shard then counts as stored.
    """

    prefix: bytes
    cached: PackedDigests
    unknown: PackedDigests
    unlinked: PackedDigests
    missing: PackedDigests
    problem: str


class _Contents(NamedTuple):
    """The packed digests that the store has in one shard."""

    prefix: bytes
    stored: set[bytes]
    problem: str = ""


class LossCheck:
    """Looks up a few blobs, to notice without a listing that a store has been emptied or restored from a backup.

    A restore loses the newest blobs. A random blob of a bucket's last listing shows a deletion that takes a long time.
    """

    def __init__(self, blobs: NodeStore) -> None:
        self._blobs = blobs
        self._newest: Digest | None = None  # At the last check.
        self._reported: set[Digest] = set()

    async def has_lost_blob(self, read_local: LocalReader) -> bool:
        """Return whether a blob is missing that the last call did not miss. Raises as `StoreListing.shards` does."""
        store = self._blobs.store_id
        newest = await read_local(partial(newest_blob_in_store, store=store, among=LOSS_CHECK_BLOBS))
        absent = await threads.run(self._blobs.readers, partial(self._find_absent, [self._newest, newest]))
        self._newest = newest or self._newest

        # The location of a blob is removed before the blob is deleted on purpose.
        lost = await read_local(lambda txn: txn.blobs_in_store(store, absent)) if absent else set()
        has_new_loss = not lost <= self._reported
        self._reported = lost
        return has_new_loss

    def _find_absent(self, watched: list[Digest | None]) -> list[Digest]:
        digests = {*watched, self._blobs.random_listed_blob()}
        return [digest for digest in digests if digest and not self._blobs.contains(digest)]


class StoreListing:
    """The listing of one store, which the jobs of a process share. Use it from one event loop.

    Attributes:
        checked_ms: The Unix time up to which the listing shows the changes to the store, or 0 before the first one.
        on_renewed: Called when a bucket has a new listing, or a disk seems to have been emptied.
    """

    def __init__(self, blobs: NodeStore) -> None:
        self._blobs = blobs
        self._lock = asyncio.Lock()
        self._shards: dict[bytes, Shard] = {}
        self._expires_at = float("-inf")  # The monotonic time from which the whole disk must be listed again.
        self._paused_until = float("-inf")
        self._loss_check = LossCheck(blobs)
        self._cursor: BlobCursor | None = None
        self._versions: list[int | None] = [None] * SHARDS
        self.checked_ms = 0
        self.on_renewed: Callable[[], None] = lambda: None

    async def shards(self, read_local: LocalReader, *, is_urgent: bool = False) -> list[Shard]:
        """Return all shards, or none if this node has not listed its bucket. `is_urgent` ends a disk's pause.

        Raises StoreError, StateRejected and sqlite.Error.
        """
        async with self._lock:
            if not isinstance(self._blobs, FilesystemStore):
                await self._compare_new_bucket_listing(read_local)
                return list(self._shards.values())

            is_emptied = await self._loss_check.has_lost_blob(read_local)
            if is_emptied:
                self.on_renewed()
            if is_urgent or is_emptied or clock.monotonic() >= self._paused_until:
                await self._list_changed_directories(self._blobs, read_local)
            return list(self._shards.values())

    async def _list_changed_directories(self, disk: FilesystemStore, read_local: LocalReader) -> None:
        if clock.monotonic() >= self._expires_at:
            self._cursor = None
            self._expires_at = clock.monotonic() + FULL_SCAN_SECONDS

        started_ms = clock.wall_ms()
        # Both positions are read first, so that the next call sees every change that happens during this one.
        versions = await threads.run(disk.readers, lambda: [disk.shard_version(shard) for shard in range(SHARDS)])
        cursor, changed_in_state = await read_local(self._state_changes)
        outdated = []
        for shard, prefix in enumerate(SHARD_PREFIXES):
            is_changed_on_disk = versions[shard] is None or versions[shard] != self._versions[shard]
            if is_changed_on_disk or prefix in changed_in_state or self._shards[prefix].problem:
                outdated.append(shard)

        old_problems = self._problems()
        blob_count = await self._compare_all(read_local, (_list_directory(disk, shard) for shard in outdated))
        self._versions = versions
        self._cursor = cursor
        self.checked_ms = started_ms
        self._paused_until = min(self._expires_at, clock.monotonic() + PAUSE_SECONDS_PER_BLOB * blob_count)
        if new_problems := self._problems() - old_problems:
            log.warning("directory_unreadable", extra={"reason": min(new_problems)})

    async def _compare_new_bucket_listing(self, read_local: LocalReader) -> None:
        bucket = self._blobs
        listed_ms = await threads.run(bucket.readers, bucket.listed_ms)
        cursor = await read_local(BlobCursor.at)
        is_state_replaced = self._cursor is None or cursor.generation != self._cursor.generation
        if not listed_ms or (listed_ms == self.checked_ms and not is_state_replaced):
            return

        contents = (_Contents(prefix, bucket.listed_with_prefix(prefix)) for prefix in SHARD_PREFIXES)
        await self._compare_all(read_local, contents)
        self._cursor = cursor
        self.checked_ms = listed_ms
        self.on_renewed()

    def _problems(self) -> set[str]:
        return {shard.problem for shard in self._shards.values() if shard.problem}

    def _state_changes(self, txn: ReadTxn) -> tuple[BlobCursor, set[bytes]]:
        """Return the current position, and the prefixes of the shards that may have changed since the last one."""
        if self._cursor and self._cursor.can_resume(txn):
            changed = changed_prefixes(txn, self._cursor.applied, PREFIX_BYTES, MAX_CHANGED_BLOBS)
            if changed is not None:
                return BlobCursor.at(txn), changed
        return BlobCursor.at(txn), set(SHARD_PREFIXES)

    async def _compare_all(self, read_local: LocalReader, remaining: Iterator[_Contents]) -> int:
        """Replace the shards that `remaining` yields in a thread, and return the number of blobs stored in them."""
        batch: list[_Contents] = []
        blob_count = 0
        while True:
            started_at = clock.monotonic()
            batch = batch or await threads.run(self._blobs.readers, partial(_next_batch, remaining))
            if not batch:
                return blob_count
            compared = await read_local(partial(self._compare_first, batch))
            self._shards.update((shard.prefix, shard) for shard in compared)
            blob_count += sum(len(contents.stored) for contents in batch[: len(compared)])
            batch = batch[len(compared) :]
            await throttle(started_at)

    def _compare_first(self, batch: list[_Contents], txn: ReadTxn) -> list[Shard]:
        """Compare as many shards as fit in one read. The state may know far more blobs than this store has."""
        shards = []
        blob_count = 0
        for contents in batch:
            blobs = blobs_with_prefix(txn, self._blobs.store_id, contents.prefix)
            shards.append(_compare(contents, blobs))
            blob_count += len(blobs)
            if blob_count >= BLOBS_PER_READ:
                break
        return shards


def _compare(contents: _Contents, blobs: list[BlobInStore]) -> Shard:
    known = {blob.packed for blob in blobs}
    recorded = {blob.packed for blob in blobs if blob.is_recorded}
    linked = {blob.packed for blob in blobs if blob.is_linked}
    stored_and_known = contents.stored & known
    return Shard(
        prefix=contents.prefix,
        cached=PackedDigests.of(stored_and_known - recorded),
        unknown=PackedDigests.of(contents.stored - known),
        unlinked=PackedDigests.of(stored_and_known - linked),
        missing=PackedDigests.of((recorded & linked) - contents.stored),
        problem=contents.problem,
    )


def _list_directory(disk: FilesystemStore, shard: int) -> _Contents:
    try:
        return _Contents(SHARD_PREFIXES[shard], {digest.packed for digest in disk.accessible_blobs(shard)})
    except StoreUnavailable:  # An outage of the whole store does not show that a blob is missing.
        raise
    except StoreFailed as error:
        return _Contents(SHARD_PREFIXES[shard], set(), str(error))


def _next_batch(remaining: Iterator[_Contents]) -> list[_Contents]:
    batch = []
    blob_count = 0
    for contents in remaining:
        batch.append(contents)
        blob_count += len(contents.stored)
        if blob_count >= BLOBS_PER_READ:
            break
    return batch
