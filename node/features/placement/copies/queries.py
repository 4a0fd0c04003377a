"""Scans of the blobs by their locations. Each query is bounded, but too slow for an event loop."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from functools import cache, partial
from typing import NamedTuple

from consensus.model.names import Digest
from consensus.state.view import ReadTxn
from consensus.system import clock
from node.features.placement.copies.plan import Blob
from node.metadata.background_reads import BackgroundReader, throttle

PAGE_SIZE = 10_000  # Row ids per query.
MAX_REPOSITORIES = 64  # A blob that is in more repositories follows the rules of the oldest ones.

_STORES = (
    "(SELECT coalesce(group_concat(s.name), '') FROM blob_locations h CROSS JOIN stores s ON s.id = h.store"
    " WHERE h.blob = b.id)"
)
_GROUPS = (
    f"SELECT {_STORES} AS names, count(*), total(size_bytes), min(pushed_ms), group_concat(id) FROM blobs b"  # noqa: S608
    " WHERE id > ? AND id <= ? AND EXISTS (SELECT 1 FROM links WHERE blob = b.id) GROUP BY names"
)
_BLOBS = f"SELECT id, digest, size_bytes, {_STORES} FROM blobs b WHERE id IN"  # noqa: S608
# The blobs whose locations have changed, and those of new manifests, which may have been mounted.
_CHANGED = (
    "SELECT id FROM blobs WHERE mod_index > ?1 UNION ALL SELECT n.blob FROM manifests m CROSS JOIN manifest_blobs n"
    " ON n.content = m.content AND n.repository = m.repository WHERE m.mod_index > ?1 LIMIT ?2"
)


class BlobGroup(NamedTuple):
    """Blobs that belong to a repository and have the same stores. `oldest_ms` is the time of the first push."""

    stores: frozenset[str]
    blobs: int
    size_bytes: int
    oldest_ms: int
    packed_ids: str

    @property
    def ids(self) -> list[int]:
        """The row ids of the blobs."""
        return [int(each) for each in self.packed_ids.split(",")]


async def scan(read: BackgroundReader) -> AsyncIterator[BlobGroup]:
    """Yield all blobs that belong to a repository. SQLite groups each page, so little work is left for Python."""
    ((last,),) = await read(lambda txn: txn.query("SELECT coalesce(max(id), 0) FROM blobs"))
    for after in range(0, last, PAGE_SIZE):
        started_at = clock.monotonic()
        groups = await read(partial(_groups, after))
        await throttle(started_at)
        for group in groups:
            yield group


def changed_blobs(txn: ReadTxn, after: int, limit: int) -> tuple[int, list[int]]:
    """Return the applied index, and up to `limit` ids of blobs that have changed since the log index `after`."""
    return txn.applied, [blob for (blob,) in txn.query(_CHANGED, after, limit)]


def load_blobs(
    txn: ReadTxn, ids: Sequence[int], is_wanted: Callable[[frozenset[str]], bool] = lambda _: True
) -> list[Blob]:
    """Return the blobs with these row ids that belong to a repository and whose stores satisfy `is_wanted`."""
    blobs = []
    is_wanted = cache(is_wanted)
    for blob_id, packed, size_bytes, names in txn.rows_in(_BLOBS, ids):
        digest = Digest.from_bytes(packed)
        stores = _split(names)
        if is_wanted(stores) and (repositories := txn.repositories_with(digest, MAX_REPOSITORIES)):
            blobs.append(Blob(blob_id, digest, size_bytes, stores, tuple(repositories)))
    return blobs


def _groups(after: int, txn: ReadTxn) -> list[BlobGroup]:
    rows = txn.query(_GROUPS, after, after + PAGE_SIZE)
    return [BlobGroup(_split(names), count, int(size), oldest, ids) for names, count, size, oldest, ids in rows]


def _split(names: str) -> frozenset[str]:
    return frozenset(filter(None, names.split(",")))
