"""Eviction for the caches that all projects share."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Hashable


def make_room[K, V](entries: dict[K, V], capacity: int, owner_of: Callable[[K, V], Hashable]) -> None:
    """Evict a quarter of a cache if it is full: the oldest entries of the owners that have the most.

    An owner that fills the cache thus evicts only its own entries, until it has no more of them than the others.
    """
    if len(entries) < capacity:
        return

    # The rank of an entry is the number of newer entries that its owner has.
    counts = Counter[Hashable]()
    ranks: dict[K, int] = {}
    for key, value in reversed(list(entries.items())):
        owner = owner_of(key, value)
        ranks[key] = counts[owner]
        counts[owner] += 1

    by_rank = sorted(ranks, key=ranks.__getitem__)
    for key in by_rank[capacity * 3 // 4 :]:
        entries.pop(key, None)
