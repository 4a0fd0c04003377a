"""A cache of tag and digest lookups that never returns stale data.

Every lookup first checks whether anything has been committed, which is much cheaper than a read transaction. If so, the
cache uses mod indexes and tombstones to find the names that changed, and evicts them. A cached result is therefore
exactly what a read transaction would return at that moment, with the same indexes, and command handlers need no
invalidation logic.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from consensus.model.caches import make_room
from consensus.model.names import Digest, Reference, RepositoryName
from consensus.model.projects import project_of
from consensus.state.read import queries
from consensus.state.read.view import ReadTxn, StateReader

MAX_ENTRIES = 4096
MAX_INVALIDATIONS = 256  # If this many names changed between two lookups, the whole cache is cleared.


_Key = tuple[str, str]  # A repository, and a tag or digest in it.


@dataclass(slots=True)
class CachedLookup[T]:
    """A lookup result, with the indexes of a read transaction that would return it.

    `value` is None if nothing was found. `consensus.state.read.view` explains the indexes.
    """

    value: T | None
    applied: int
    generation: int
    mod_index: int


class LookupCache[R: Reference, T]:
    """A cache of lookups in one `StateReader`. Use it only from that reader's thread.

    The `lookup` function must return a small value that depends only on resources and on what `ReadTxn.resolve` or
    `ReadTxn.blob` return for its arguments. It must return None when they find nothing. A value for which
    `is_volatile` is true may depend on anything in the state, and is dropped at the next commit.
    """

    def __init__(
        self,
        reader: StateReader,
        lookup: Callable[[ReadTxn, RepositoryName, R], T | None],
        is_volatile: Callable[[T], bool] = lambda _: False,
    ) -> None:
        self._is_volatile = is_volatile
        self._volatile = set[_Key]()
        self._reader = reader
        self._lookup = lookup
        self._version: tuple[object, int] = (None, 0)
        self._applied = 0  # Names that changed up to this index have been evicted.
        self._entries: dict[_Key, CachedLookup[T]] = {}

    def find(self, repository: RepositoryName, reference: R) -> CachedLookup[T]:
        """Return the current result of `lookup`, from the cache if possible.

        Exceptions from `lookup` propagate.

        Raises:
            StateRejected: the state cannot be opened.
            sqlite.Error: the database cannot be read.
        """
        version = self._reader.version()  # Read this first, so that a commit during the lookup is detected next time.
        if version != self._version:
            if version[0] is not self._version[0]:  # A database restored from a backup may have the same generation.
                self._entries.clear()
            self._reader.read_blocking(self._invalidate)
            self._version = version

        key = repository.value, str(reference)
        if entry := self._entries.get(key):
            entry.applied = self._applied
            return entry

        with self._reader.snapshot() as txn:
            value = self._lookup(txn, repository, reference)
        entry = CachedLookup(value, txn.applied, txn.generation, txn.mod_index)
        if value is not None:
            make_room(self._entries, MAX_ENTRIES, lambda key, _: project_of(key[0]))
            if len(self._volatile) >= 2 * MAX_ENTRIES:
                self._volatile.intersection_update(self._entries)
            self._entries[key] = entry
            if self._is_volatile(value):
                self._volatile.add(key)
        return entry

    def clear(self) -> None:
        """Drop all cached results."""
        self._entries.clear()
        self._volatile.clear()

    def forget(self, repository: RepositoryName, reference: R) -> None:
        """Drop a result, so that the next call to `find` looks it up again."""
        self._entries.pop((repository.value, str(reference)), None)

    def _invalidate(self, txn: ReadTxn) -> None:
        changed_keys = _changed_keys(txn, self._applied) if self._entries else None
        if changed_keys is None:
            self._entries.clear()
        for key in (*(changed_keys or ()), *self._volatile):
            self._entries.pop(key, None)
        self._volatile.clear()
        self._applied = txn.applied


def _changed_keys(txn: ReadTxn, after: int) -> list[_Key] | None:
    """Return the names that were changed or deleted after index `after`, or None if any name may have been."""
    if txn.query(queries.NEEDS_FULL_INVALIDATION, after):
        return None
    rows = txn.query(queries.CHANGED_NAMES, after, MAX_INVALIDATIONS)
    if len(rows) == MAX_INVALIDATIONS:
        return None
    return [(repository, name if isinstance(name, str) else str(Digest.from_bytes(name))) for repository, name in rows]
