"""Checks the results of registry reads against the reference model.

Normal reads must be consistent with both log order and real time. A stale read from a partitioned node must reflect a
single committed prefix of the log, must be no older than its reported age, and must never go backwards on that node.

Every write has an index in the log. A read is therefore linearizable if its key had the returned value at some index at
or above the *floor*. The floor is the highest index established by the writes and reads, of any key, that had completed
when the read started. A write must get an index above the floor at its start.
"""

from __future__ import annotations

from bisect import bisect_right
from dataclasses import dataclass

from chaos.simulation.checker import InvariantViolation
from chaos.simulation.leased.model import ReadKey, ReferenceModel, Value
from consensus.state.commands.base import Command
from consensus.state.commands.manifests import DeleteManifest, DeleteTag, PutManifest

_MAX_CLOCK_RATIO = 1.0202  # The largest ratio between the speeds of two clocks.
_ROUNDING_SECONDS = 0.002


@dataclass(frozen=True, slots=True)
class Staleness:
    """The staleness that a partitioned node reports: `age` in seconds, and the `index` of the log prefix it read."""

    age: float
    index: int


class ReadChecker:
    """The checker of read results. It raises `InvariantViolation` at the result that violates an invariant."""

    def __init__(self, model: ReferenceModel) -> None:
        self._model = model
        self.floor = 0  # The lowest index that an operation may reflect if it starts now.
        self._floor_history: list[tuple[float, int]] = []  # (time, new value) for each increase of the floor.
        self._stale_floors: dict[str, int] = {}
        self.reads = 0
        self.stale_reads = 0

    def stale_floor(self, node: str) -> int:
        """Return the lowest index that a stale read on `node` may reflect if it starts now."""
        return self._stale_floors.get(node, 0)

    def on_wipe(self, node: str) -> None:
        """Record that a new node has taken this name. It has served no reads yet."""
        self._stale_floors.pop(node, None)

    def check_write(self, now: float, index: int, floor: int) -> None:
        """Check the result of a command that was first applied at `index`. `floor` is the floor when it started."""
        if index <= floor:
            detail = f"a write took effect at index {index}, but index {floor} was visible before it started"
            raise InvariantViolation("writes are linearizable", detail)
        self._raise_floor(now, index)

    def check_read(self, node: str, now: float, key: ReadKey, value: Value, floor: int) -> None:
        """Check the value that a node returned for `key`. `floor` is the floor when the read started."""
        self.reads += 1
        index = self._model.earliest_index(key, value, floor)
        if index is None:
            expected = self._model.value_at(key, floor)
            raise InvariantViolation(
                "reads are linearizable",
                f"{node} returned {_format_value(value)} for {_format_key(key)}, but at index {floor} it is "
                f"{_format_value(expected)}",
            )
        self._raise_floor(now, index)

    def check_stale_read(
        self, node: str, now: float, key: ReadKey, value: Value, staleness: Staleness, *, floor: int = 0
    ) -> None:
        """Check a stale read from a partitioned node. `floor` is the node's stale floor when the read started."""
        self.stale_reads += 1
        if self._model.value_at(key, staleness.index) != value:
            detail = (
                f"{node} returned {_format_value(value)} for {_format_key(key)}, "
                f"which is not its value at index {staleness.index}"
            )
            raise InvariantViolation("stale reads reflect one prefix of the log", detail)
        if staleness.index < floor:
            detail = f"{node} served index {staleness.index} after it had served index {floor}"
            raise InvariantViolation("stale reads never go backwards", detail)

        self._stale_floors[node] = max(self.stale_floor(node), staleness.index)
        position = bisect_right(self._floor_history, (now - _MAX_CLOCK_RATIO * staleness.age - _ROUNDING_SECONDS, 0))
        acknowledged_index = self._floor_history[position - 1][1] if position else 0
        if acknowledged_index > staleness.index:
            raise InvariantViolation(
                "stale reads are no older than reported",
                f"{node} reported index {staleness.index} as {staleness.age:.2f} s old, but index "
                f"{acknowledged_index} was acknowledged before that",
            )

    def _raise_floor(self, now: float, index: int) -> None:
        if index > self.floor:
            self.floor = index
            self._floor_history.append((now, index))


def affected_keys(command: Command) -> list[ReadKey]:
    """Return the keys that a client learns about from the result of a command."""
    if isinstance(command, PutManifest):
        repository = command.repository.value
        tags = [ReadKey("tag", repository, tag.value) for tag in command.tags]
        lists = [ReadKey("tags", repository), ReadKey("catalog")]
        if command.facts.subject:
            lists.append(ReadKey("referrers", repository, str(command.facts.subject)))
        return [*tags, *lists, ReadKey("manifest", repository, str(command.digest))]
    if isinstance(command, DeleteTag):
        repository = command.repository.value
        return [ReadKey("tag", repository, command.tag.value), ReadKey("tags", repository)]
    if isinstance(command, DeleteManifest):
        repository = command.repository.value
        return [ReadKey("manifest", repository, str(command.digest)), ReadKey("tags", repository), ReadKey("catalog")]
    return []


def _format_key(key: ReadKey) -> str:
    return f"{key.kind} {key.repository} {key.name[-6:]}"


def _format_value(value: Value) -> str:
    return value[-6:] if isinstance(value, str) else str(value)[:40]
