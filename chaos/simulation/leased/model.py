"""A reference model of the value of every tag, list and manifest at each log index.

It is computed from the commands and their results, independently of the production state machine. It does no I/O and
reads no clock.
"""

from __future__ import annotations

from bisect import bisect_right
from dataclasses import dataclass

from consensus.state.commands.base import Command, CommandResult, ResultStatus
from consensus.state.commands.manifests import DeleteManifest, DeleteTag, PutManifest

Value = str | bool | tuple[str, ...] | None
"""The value of a key: a tag's digest, whether a manifest exists, or the names in a list.

None means that the tag, or the repository of the list, does not exist.
"""


@dataclass(frozen=True, slots=True, order=True)
class ReadKey:
    """The target of a read. `kind` is "tag", "manifest", "tags", "referrers" or "catalog"."""

    kind: str
    repository: str = ""
    name: str = ""  # A tag, a digest, or the subject of a referrers list.


CATALOG = ReadKey("catalog")
_INITIAL_VALUES: dict[str, Value] = {"tag": None, "manifest": False, "tags": None, "referrers": (), "catalog": ()}


class ReferenceModel:
    """The history of every key, built by applying each command once, in log order."""

    def __init__(self) -> None:
        self.applied = 0
        self._changes: dict[ReadKey, tuple[list[int], list[Value]]] = {}
        self._subjects: dict[tuple[str, str], str] = {}
        self._manifests: dict[str, set[str]] = {}  # The digests in each repository.

    def apply(self, index: int, command: Command, result: CommandResult) -> None:
        """Apply the command at `index`, given its result. Ignore an index that another member already reported."""
        if index <= self.applied:
            return
        self.applied = index
        if result.status is not ResultStatus.DONE or result.index != index:
            return
        if isinstance(command, PutManifest):
            self._put(index, command)
        elif isinstance(command, DeleteTag):
            self._set(index, ReadKey("tag", command.repository.value, command.tag.value), None)
        elif isinstance(command, DeleteManifest):
            self._delete(index, command)

    def value_at(self, key: ReadKey, index: int) -> Value:
        """Return the value of `key` after all entries up to `index` were applied."""
        indexes, values = self._changes.get(key, ([], []))
        position = bisect_right(indexes, index)
        return values[position - 1] if position else _INITIAL_VALUES[key.kind]

    def earliest_index(self, key: ReadKey, value: Value, floor: int) -> int | None:
        """Return the first index at or above `floor` at which `key` has this value, or None if there is none yet."""
        indexes, values = self._changes.get(key, ([], []))
        if self.value_at(key, floor) == value:
            return floor
        later = range(bisect_right(indexes, floor), len(indexes))
        return next((indexes[position] for position in later if values[position] == value), None)

    def _put(self, index: int, command: PutManifest) -> None:
        repository = command.repository.value
        digest = str(command.digest)
        self._manifests.setdefault(repository, set()).add(digest)
        self._set(index, CATALOG, _with(self.value_at(CATALOG, index), repository))
        if self.value_at(ReadKey("tags", repository), index) is None:
            self._set(index, ReadKey("tags", repository), ())
        self._set(index, ReadKey("manifest", repository, digest), True)
        if command.facts.subject:
            self._subjects[repository, digest] = str(command.facts.subject)
            referrers = ReadKey("referrers", repository, str(command.facts.subject))
            self._set(index, referrers, _with(self.value_at(referrers, index), digest))
        for tag in command.tags:
            self._set(index, ReadKey("tag", repository, tag.value), digest)

    def _delete(self, index: int, command: DeleteManifest) -> None:
        repository = command.repository.value
        digest = str(command.digest)
        for name in self.value_at(ReadKey("tags", repository), index) or ():  # type: ignore[union-attr]
            if self.value_at(ReadKey("tag", repository, name), index) == digest:
                self._set(index, ReadKey("tag", repository, name), None)
        self._set(index, ReadKey("manifest", repository, digest), False)
        self._manifests[repository].discard(digest)
        if not self._manifests[repository]:
            self._set(index, CATALOG, _without(self.value_at(CATALOG, index), repository))
        subject = self._subjects.pop((repository, digest), None)
        if subject is not None:
            referrers = ReadKey("referrers", repository, subject)
            self._set(index, referrers, _without(self.value_at(referrers, index), digest))

    def _set(self, index: int, key: ReadKey, value: Value) -> None:
        before = self.value_at(key, index)
        if value == before:
            return
        indexes, values = self._changes.setdefault(key, ([], []))
        if indexes and indexes[-1] == index:
            values[-1] = value
        else:
            indexes.append(index)
            values.append(value)
        if key.kind == "tag":
            names = ReadKey("tags", key.repository)
            listed = self.value_at(names, index)
            self._set(index, names, _without(listed, key.name) if value is None else _with(listed, key.name))


def _with(names: Value, name: str) -> tuple[str, ...]:
    assert isinstance(names, tuple)
    return tuple(sorted({*names, name}))


def _without(names: Value, name: str) -> tuple[str, ...]:
    assert isinstance(names, tuple)
    return tuple(other for other in names if other != name)
