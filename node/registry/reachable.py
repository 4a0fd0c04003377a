"""Finds the blobs of an image that no reachable store has. A tag must not move to such an image."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable
from contextlib import suppress
from functools import partial
from itertools import batched

from consensus.model.names import Digest, RepositoryName
from consensus.state.read.view import ReadTxn, StateReader
from node.errors import BlobUnreachable, ManifestIncomplete
from node.registry import queries
from node.registry.images.queries import children
from replication.stores import BlobStore, StoreError, StoreUnavailable

MAX_CHECKED = 2048  # Blobs, and as many manifests. A larger image is checked in part.
CONCURRENT_CHECKS = 64


def required_blobs(txn: ReadTxn, repository: RepositoryName, manifests: Iterable[Digest]) -> list[Digest]:
    """Return the blobs of manifests and of their descendants, without foreign layers and absent platforms.

    Those of deleted manifests count too, because a restore needs them.
    """
    blobs: dict[Digest, None] = {}
    unread = list(manifests)
    seen = set(unread)
    while unread and len(blobs) < MAX_CHECKED and len(seen) <= MAX_CHECKED:
        manifest = unread.pop()
        own = [blob.digest for blob in queries.own_blobs(txn, repository, manifest, MAX_CHECKED)]
        entries = children(txn, txn.repository_id(repository), manifest)
        if not (own or entries):
            own = queries.blobs_of_deleted(txn, repository, manifest, MAX_CHECKED)
            entries = queries.entries_of_deleted(txn, repository, manifest)

        blobs |= dict.fromkeys(own)
        unseen = set(entries) - seen
        seen |= unseen
        unread += unseen
    return list(blobs)


class ReachableBlobs:
    """The check in one gateway. `is_available` is the one behind the response to HEAD."""

    def __init__(
        self,
        views: StateReader,
        store: BlobStore,
        is_available: Callable[[Digest, int], Awaitable[bool]],
        *,
        is_on_disk: bool,
    ) -> None:
        self._views = views
        self._store = store
        self._is_on_disk = is_on_disk
        self._is_available = is_available

    async def require(self, blobs: Collection[Digest]) -> None:
        """Raise BlobUnreachable if a member may return with an unreachable blob, and ManifestIncomplete if none can."""
        unreachable = await self.find_unreachable(blobs)
        if not unreachable:
            return
        locations = self._views.read_blocking(lambda txn: txn.blob_locations(unreachable[0]))
        if any(store != self._store.store_id for store in locations):
            raise BlobUnreachable(unreachable[0])
        raise ManifestIncomplete(unreachable)

    async def find_unreachable(self, blobs: Collection[Digest]) -> list[Digest]:
        """Return the recorded blobs that this node's store lacks, and that no other store confirms."""
        unreachable = []
        for batch in batched(blobs, CONCURRENT_CHECKS, strict=False):
            absent = [digest for digest in batch if not await self._is_file_here(digest)]
            sizes = self._views.read_blocking(partial(self._sizes_to_confirm, absent)) if absent else {}
            if sizes:
                are_lost = await asyncio.gather(*map(self._is_unreachable, sizes, sizes.values(), strict=True))
                unreachable += [digest for digest, is_lost in zip(sizes, are_lost, strict=True) if is_lost]
            elif len(batch) == CONCURRENT_CHECKS:
                await asyncio.sleep(0)
        return unreachable

    async def _is_file_here(self, digest: Digest) -> bool:
        if self._is_on_disk:
            with suppress(StoreError):
                await self._store.stat(digest)
                return True
        return False

    def _sizes_to_confirm(self, blobs: Collection[Digest], txn: ReadTxn) -> dict[Digest, int]:
        """The log is trusted about this node's bucket, because asking that takes a request for each blob."""
        sizes = {}
        for digest in blobs:
            facts = txn.blob_metadata(digest)
            if facts and (self._is_on_disk or self._store.store_id not in txn.blob_locations(digest)):
                sizes[digest] = facts.size_bytes
        return sizes

    async def _is_unreachable(self, digest: Digest, size_bytes: int) -> bool:
        with suppress(StoreUnavailable):
            return not await self._is_available(digest, size_bytes)
        return False
