"""The decoded resources of one kind, grouped by keys, and updated at the cost of what has changed.

An index is immutable, so it can be used after its transaction and in any thread. An update returns a new index that
shares the unchanged values and groups with the old one. The contents, and the order of iteration, depend only on the
resources and never on the order of the updates.
"""

from __future__ import annotations

import copy
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
from typing import Any, NamedTuple, Self

from consensus.model.projects import project_of_resource


class StoredResource(NamedTuple):
    """A resource as it is stored. `spec` is JSON, and `time_ms` and `actor` describe the last change."""

    kind: str
    name: str
    spec: bytes
    version: int
    owner: str
    time_ms: int
    actor: str


class ResourceGroup[T](Mapping[str, T]):
    """Some decoded resources by name, in ASCII order. It stays the same object until one of them changes."""

    __slots__ = ("_compiled", "_members", "_names")

    def __init__(self, members: dict[str, T]) -> None:
        self._members = members
        self._names: list[str] | None = None
        self._compiled: dict[object, Any] = {}

    def __getitem__(self, name: str) -> T:
        return self._members[name]

    def __iter__(self) -> Iterator[str]:
        if self._names is None:
            self._names = sorted(self._members)
        return iter(self._names)

    def __len__(self) -> int:
        return len(self._members)

    def compiled[R](self, build: Callable[[ResourceGroup[T]], R]) -> R:
        """Return `build` applied to this group. It is cached, so `build` must be pure and always the same object."""
        if build not in self._compiled:
            self._compiled[build] = build(self)
        result: R = self._compiled[build]
        return result

    def changed(self, changes: Mapping[str, T | None]) -> ResourceGroup[T]:
        """Return a copy with other values for some names. None removes a name."""
        members = self._members.copy()
        for name, value in changes.items():
            if value is None:
                members.pop(name, None)
            else:
                members[name] = value
        return ResourceGroup(members)


_EMPTY = ResourceGroup[Any]({})


class _ProjectKey(NamedTuple):
    project: str


class ResourceIndex[T]:
    """The resources of one kind. Declare an empty index as a constant, and fill it with `ReadTxn.indexed`.

    `decode` returns the value of a resource, and `keys` returns the keys of the groups that contain a value. Both must
    be pure functions.

    Attributes:
        all: The values by the qualified names of their resources.
    """

    def __init__(
        self, kind: str, decode: Callable[[StoredResource], T], keys: Callable[[T], Iterable[Hashable]] = lambda _: ()
    ) -> None:
        self.kind = kind
        self.all: ResourceGroup[T] = _EMPTY
        self._decode = decode
        self._keys = keys
        self._versions: dict[str, int] = {}
        self._groups: dict[Hashable, ResourceGroup[T]] = {}

    def group(self, key: Hashable) -> ResourceGroup[T]:
        """Return the values that have a key."""
        return self._groups.get(key, _EMPTY)

    def in_project(self, project: str) -> ResourceGroup[T]:
        """Return the values of a project's resources, or of the cluster-wide ones for NO_PROJECT."""
        return self.group(_ProjectKey(project))

    def filled(self, rows: Iterable[tuple[str, str, bytes]]) -> Self:
        """Return this empty index filled from rows of a kind, a name and a spec. Other kinds are left out."""
        resources = [StoredResource(kind, name, spec, 0, "", 0, "") for kind, name, spec in rows if kind == self.kind]
        return self.updated(resources)

    def updated(self, written: Iterable[StoredResource], deleted: Iterable[str] = ()) -> Self:
        """Return the index after some changes. A resource whose version is already known is not decoded again."""
        versions = self._versions.copy()
        values: dict[str, T | None] = {}
        for name in deleted:
            del versions[name]
            values[name] = None
        for stored in written:
            if versions.get(stored.name) != stored.version:
                versions[stored.name] = stored.version
                values[stored.name] = self._decode(stored)

        index = copy.copy(self)
        index.all = self.all.changed(values)
        index._versions = versions
        index._groups = self._groups_after(values)
        return index

    def _groups_after(self, values: Mapping[str, T | None]) -> dict[Hashable, ResourceGroup[T]]:
        changes = defaultdict[Hashable, dict[str, T | None]](dict)
        for name, value in values.items():
            changes[_ProjectKey(project_of_resource(self.kind, name))][name] = value
            if name in self.all:
                for key in self._keys(self.all[name]):
                    changes[key][name] = None
            if value is not None:
                for key in self._keys(value):
                    changes[key][name] = value

        groups = self._groups.copy()
        for key, members in changes.items():
            groups[key] = self.group(key).changed(members)
            if not groups[key]:
                del groups[key]
        return groups
