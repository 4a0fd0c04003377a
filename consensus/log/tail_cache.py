"""An in-memory cache of the newest log entries.

An apply loop that keeps up reads them here instead of from disk.
"""

from __future__ import annotations

from collections import OrderedDict

from consensus.log.port import MAX_BATCH_BYTES, MAX_BATCH_ENTRIES, Entry

OVERHEAD_BYTES = 256  # Memory charged per entry on top of its payload, so that empty entries are bounded too.

_MAX_CACHE_BYTES = 16 * 1024 * 1024


class TailCache:
    """A cache of the newest log entries that have not been applied, limited to _MAX_CACHE_BYTES."""

    def __init__(self) -> None:
        self._entries = OrderedDict[int, Entry]()
        self._size = 0

    def add(self, entry: Entry) -> None:
        """Add an entry after the last one, and evict the oldest entries if the cache is full."""
        self._entries[entry.index] = entry
        self._size += len(entry.payload) + OVERHEAD_BYTES
        while self._size > _MAX_CACHE_BYTES:
            self._evict_oldest()

    def batch(self, after: int) -> tuple[Entry, ...]:
        """Return up to one batch of the entries after `after`, or none if the next entry is not cached.

        The entries up to `after` are evicted, because the apply loop reads each entry once.
        """
        while self._entries and next(iter(self._entries)) <= after:
            self._evict_oldest()

        entries: list[Entry] = []
        size = 0
        while len(entries) < MAX_BATCH_ENTRIES and size < MAX_BATCH_BYTES:
            entry = self._entries.get(after + 1 + len(entries))
            if entry is None:
                break
            entries.append(entry)
            size += len(entry.payload)
        return tuple(entries)

    def _evict_oldest(self) -> None:
        _, oldest = self._entries.popitem(last=False)
        self._size -= len(oldest.payload) + OVERHEAD_BYTES
