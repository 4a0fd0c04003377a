"""The listing of a node's store, compared with the state (decision 58).

The inventory, repair, eviction, garbage collection and residency all take their candidates from here. The listing is
divided into shards by the start of the digest. On a disk, a shard is listed again only if its directory or one of its
blobs in the state has changed, so an idle store costs one `stat` per directory.

A listing is always somewhat out of date. Check the state and the file again before deleting or fetching a blob.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from consensus.model.names import Digest
from consensus.state.read.gc_queries import BlobCursor, BlobInStore, blobs_with_prefix, changed_prefixes
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.metadata.background_reads import LocalReader, throttle
from node.runtime import threads
from node.storage.base import NodeStore
from node.storage.filesystem import SHARD_PREFIXES, SHARDS, FilesystemStore
from replication.stores import StoreFailed, StoreUnavailable

FULL_LISTING_SECONDS = 6 * 3600.0  # Even an unchanged store is listed this often, because damage changes no timestamp.
BUCKET_SECONDS_PER_BLOB = 0.05  # A bucket shows no changes, so its listing is reused for longer the larger it is.
MAX_BUCKET_SECONDS = 20 * 60.0  # This limits the time for which a blob that a bucket has lost counts as a copy.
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


class StoreListing:
    """The listing of one store, which the jobs of a process share. Use it from one event loop.

    Attributes:
        checked_ms: The Unix time up to which the listing shows the changes to the store, or 0 before the first one.
        finished_at: The monotonic time at which that listing ended.
    """

    def __init__(self, blobs: NodeStore) -> None:
        self._blobs = blobs
        self._lock = asyncio.Lock()
        self._shards: dict[bytes, Shard] = {}
        self._expires_at = float("-inf")  # The monotonic time from which the whole store must be listed again.
        self._cursor: BlobCursor | None = None
        self._versions: list[int | None] = [None] * SHARDS
        self.checked_ms = 0
        self.finished_at = 0.0

    async def shards(self, read_local: LocalReader) -> list[Shard]:
        """Bring the listing up to date, and return all of its shards.

        Raises:
            StoreError: the store is unavailable.
            StateRejected, sqlite3.Error: the state cannot be read.
        """
        async with self._lock:
            if isinstance(self._blobs, FilesystemStore):
                await self._list_changed_directories(self._blobs, read_local)
            else:
                await self._list_bucket_if_due(read_local)
            return list(self._shards.values())

    async def _list_changed_directories(self, disk: FilesystemStore, read_local: LocalReader) -> None:
        if clock.monotonic() >= self._expires_at:
            self._cursor = None
            self._expires_at = clock.monotonic() + FULL_LISTING_SECONDS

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
        await self._compare_all(read_local, (_list_directory(disk, shard) for shard in outdated))
        self._versions = versions
        self._cursor = cursor
        self.checked_ms = started_ms
        self.finished_at = clock.monotonic()
        if new_problems := self._problems() - old_problems:
            log.warning("directory_unreadable", extra={"reason": min(new_problems)})

    async def _list_bucket_if_due(self, read_local: LocalReader) -> None:
        cursor = await read_local(BlobCursor.at)
        is_state_replaced = self._cursor is None or cursor.generation != self._cursor.generation
        if not is_state_replaced and clock.monotonic() < self._expires_at:
            return

        started_ms = clock.wall_ms()
        stored = defaultdict[bytes, set[bytes]](set)
        async for digest in self._blobs.digests():
            packed = digest.packed
            stored[packed[:PREFIX_BYTES]].add(packed)
        await self._compare_all(read_local, (_Contents(prefix, stored[prefix]) for prefix in SHARD_PREFIXES))

        # Unknown blobs do not count. They may only mean that this member was still replaying the log.
        unknown_count = sum(len(shard.unknown) for shard in self._shards.values())
        blob_count = sum(map(len, stored.values())) - unknown_count
        self.finished_at = clock.monotonic()
        self._expires_at = self.finished_at + min(MAX_BUCKET_SECONDS, BUCKET_SECONDS_PER_BLOB * blob_count)
        self._cursor = cursor
        self.checked_ms = started_ms

    def _problems(self) -> set[str]:
        return {shard.problem for shard in self._shards.values() if shard.problem}

    def _state_changes(self, txn: ReadTxn) -> tuple[BlobCursor, set[bytes]]:
        """Return the current position, and the prefixes of the shards that may have changed since the last one."""
        if self._cursor and self._cursor.can_resume(txn):
            changed = changed_prefixes(txn, self._cursor.applied, PREFIX_BYTES, MAX_CHANGED_BLOBS)
            if changed is not None:
                return BlobCursor.at(txn), changed
        return BlobCursor.at(txn), set(SHARD_PREFIXES)

    async def _compare_all(self, read_local: LocalReader, remaining: Iterator[_Contents]) -> None:
        """Replace the shards that `remaining` yields. It may block, so a thread advances it."""
        batch: list[_Contents] = []
        while True:
            started_at = clock.monotonic()
            batch = batch or await threads.run(self._blobs.readers, partial(_next_batch, remaining))
            if not batch:
                return
            compared = await read_local(partial(self._compare_first, batch))
            self._shards.update((shard.prefix, shard) for shard in compared)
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
