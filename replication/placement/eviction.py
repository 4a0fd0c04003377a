"""Decides which cached blobs a store may evict, and in which order. Does no I/O.

The metadata records the stores that accepted a push of a blob. The cluster relies on those stores, so they never evict
the blob. Any other copy may be evicted once one of the recorded stores has just confirmed that it has the blob. Any
number of stores can therefore evict at the same time, because none relies on a copy that another may be removing.
"""

import heapq
from collections.abc import Collection, Iterable
from dataclasses import dataclass

from consensus.model.names import Digest, StoreId

# Evict down to this fraction of the cache limit, so that the next blob does not trigger eviction again.
LOW_WATERMARK = 0.9


@dataclass(frozen=True, slots=True, order=True)
class CachedBlob:
    """A blob that the metadata does not record in its store, and the time of its last read or its arrival."""

    read_at: float
    digest: Digest
    size_bytes: int


def is_evictable(local_store: StoreId, recorded: Collection[StoreId], confirmed: Collection[StoreId]) -> bool:
    """Return whether a store may evict a blob, given the recorded stores and those that have just confirmed it."""
    return local_store not in recorded and any(store in confirmed for store in recorded)


def least_recently_read(blobs: Iterable[CachedBlob], limit: int) -> list[CachedBlob]:
    """Return up to `limit` cached blobs, least recently read first. Sizes and counts save only 1% (bench/pulls)."""
    return heapq.nsmallest(limit, blobs)


def bytes_to_evict(cached_bytes: int, max_bytes: int) -> int:
    """Return the number of bytes to evict, which is 0 if the cache is within its limit."""
    return cached_bytes - int(LOW_WATERMARK * max_bytes) if cached_bytes > max_bytes else 0
