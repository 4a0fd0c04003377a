"""The cache of the values that are compiled from resources, for one database connection.

The update of a `ResourceIndex` reads only the resources that were written since the last one, and the names in the
projects that had a deletion.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Hashable
from typing import Any, NamedTuple

from consensus.model.resource_index import ResourceIndex, StoredResource
from consensus.system import sqlite

_COLUMNS = "kind, name, spec, version, owner, time_ms, actor"
_ALL = f"SELECT {_COLUMNS} FROM resources WHERE kind = ?"  # noqa: S608
_WRITTEN = f"SELECT {_COLUMNS} FROM resources INDEXED BY resources_by_version WHERE kind = ? AND version > ?"  # noqa: S608
_PROJECTS_WITH_DELETIONS = (
    "SELECT project FROM resource_sections INDEXED BY resource_sections_by_deletion"
    " WHERE kind = ? AND deleted_index > ?"
)
_MISSING = "SELECT value FROM json_each(?2) WHERE NOT EXISTS (SELECT 1 FROM resources WHERE kind = ?1 AND name = value)"


class _Cached(NamedTuple):
    """A value as of a mod index of its kinds."""

    value: Any
    mod_index: int
    rows: object = None  # The resources from which `from_rows` has built it.


class CompiledCache:
    """The latest of everything that was compiled from the resources in one database.

    Each method takes the current mod index of the kinds that it compiles. The result is not kept if that equals
    `open_index`, the index of an entry that is being applied, because the entry may write more or be rolled back.
    """

    def __init__(self) -> None:
        self.open_index: int | None = None
        self._cached: dict[Hashable, _Cached] = {}

    def result[T](self, key: Hashable, mod_index: int, build: Callable[[], T]) -> T:
        """Return the result of `build`, which is called again only if the mod index has changed."""
        cached = self._cached.get(key)
        if cached is None or cached.mod_index != mod_index:
            cached = self._keep(key, _Cached(build(), mod_index))
        result: T = cached.value
        return result

    def from_rows[Rows, T](
        self, key: Hashable, mod_index: int, read: Callable[[], Rows], build: Callable[[Rows], T]
    ) -> T:
        """Like `result`, but the value also stays if `read` returns the same rows, as it does after a rename."""
        cached = self._cached.get(key)
        if cached is None or cached.mod_index != mod_index:
            rows = read()
            value = cached.value if cached and cached.rows == rows else build(rows)
            cached = self._keep(key, _Cached(value, mod_index, rows))
        result: T = cached.value
        return result

    def index[Index: ResourceIndex[Any]](self, connection: sqlite.Connection, empty: Index, mod_index: int) -> Index:
        """Return an index filled with the resources that the connection sees."""
        cached = self._cached.get(empty)
        index: Index = cached.value if cached else empty
        if cached and cached.mod_index == mod_index:
            return index

        if cached and cached.mod_index < mod_index:
            index = _follow(connection, index, cached.mod_index)
        else:
            resources = [StoredResource(*row) for row in connection.execute(_ALL, (empty.kind,))]
            index = index.updated(resources, set(index.all) - {stored.name for stored in resources})
        self._keep(empty, _Cached(index, mod_index))
        return index

    def _keep(self, key: Hashable, cached: _Cached) -> _Cached:
        if cached.mod_index != self.open_index:
            self._cached[key] = cached
        return cached


def _follow[Index: ResourceIndex[Any]](connection: sqlite.Connection, index: Index, after: int) -> Index:
    """Return an index with the changes that were made after a log index."""
    written = [StoredResource(*row) for row in connection.execute(_WRITTEN, (index.kind, after))]
    deleted: list[str] = []
    for (project,) in connection.execute(_PROJECTS_WITH_DELETIONS, (index.kind, after)).fetchall():
        known_names = json.dumps(list(index.in_project(project)))
        deleted += (name for (name,) in connection.execute(_MISSING, (index.kind, known_names)))
    return index.updated(written, deleted)
