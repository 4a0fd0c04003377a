"""Reports changes in a member's log to the checker: appends, truncations, commits and snapshot installs."""

from __future__ import annotations

from typing import Protocol

from chaos.simulation.applier import read_range
from chaos.simulation.checker import InvariantViolation, RaftChecker
from chaos.simulation.membership.checker import NodeId
from chaos.simulation.storage_monitor import EntryId, MonitoredStorage
from chaos.simulation.trace import SimulationTrace
from consensus.raft.core import RaftCore


class ObserverWorld(Protocol):
    """The parts of the simulated world that a `LogObserver` uses."""

    trace: SimulationTrace
    checker: RaftChecker
    now: float

    def members_with_entry(self, index: int, term: int) -> set[NodeId]:
        """Return the nodes that store this entry, or that stored it when they were wiped."""


class LogObserver:
    """The observer of one member's log. It keeps its state across restarts of the member."""

    def __init__(self, name: str, world: ObserverWorld) -> None:
        self._name = name
        self._world = world
        self._core: RaftCore | None = None
        self._terms: list[int] = []  # The term of each entry reported to the checker, starting at `_terms_start`.
        self._terms_start = 1
        self._installing_snapshot = False
        self.commit = 0

    def on_start(self, core: RaftCore, storage: MonitoredStorage) -> None:
        """Start observing the log of a new process."""
        self._core = core
        self.commit = core.commit
        self._installing_snapshot = False
        self._terms = []
        self._terms_start = storage.first_index
        if storage.is_snapshot_base(storage.first_index):
            self._terms = [storage.term(storage.first_index) or 0]
        self.observe_log()

    def on_stop(self) -> None:
        """Stop observing a process that has ended, and keep the last state of its log."""
        if not self._installing_snapshot:
            self.observe_log()  # Report a truncation that was in progress when the process ended.
        self._core = None

    @property
    def first_index(self) -> int:
        """The index of the oldest real entry in the log, which excludes a placeholder for a snapshot."""
        assert self._core is not None
        storage = self._core.storage
        assert isinstance(storage, MonitoredStorage)
        return storage.first_index + storage.is_snapshot_base(storage.first_index)

    @property
    def last_entry(self) -> EntryId:
        """The last entry that was observed in the log."""
        return self._terms_start + len(self._terms) - 1, self._terms[-1] if self._terms else 0

    def has_entry(self, index: int, term: int) -> bool:
        """Return whether the member is known to store this entry. Compacted entries count as stored.

        For a stopped member, the last observed log is used, because everything that it acknowledged is durable.
        """
        if self._core is not None:
            storage = self._core.storage
            return index < storage.first_index or storage.term(index) == term
        position = index - self._terms_start
        return position < 0 or (position < len(self._terms) and self._terms[position] == term)

    def observe_log(self) -> None:
        """Report the entries that were appended or truncated since the last call."""
        assert self._core is not None
        core = self._core
        terms = self._terms
        storage = core.storage
        start = self._terms_start
        matched_index = min(storage.last_index, start + len(terms) - 1)
        while (
            matched_index >= max(start, storage.first_index)
            and storage.term(matched_index) != terms[matched_index - start]
        ):
            matched_index -= 1

        if matched_index < start + len(terms) - 1:
            self._world.checker.on_truncate(self._name, matched_index, core.term)
            del terms[matched_index + 1 - start :]

        while matched_index < storage.last_index:
            entries = storage.range(matched_index + 1, storage.last_index + 1)
            self._world.checker.on_append(self._name, entries, terms[-1] if terms else None)
            terms += [term for _, _, term in entries]
            matched_index += len(entries)

    def observe_commit(self) -> None:
        """Report the entries that were committed since the last call."""
        assert self._core is not None
        core = self._core
        if core.commit <= self.commit:
            return
        if core.commit > core.storage.last_index:
            detail = f"{self._name} has commit index {core.commit}, but its log ends at {core.storage.last_index}"
            raise InvariantViolation("committed entries are in the log", detail)
        entries = read_range(core.storage, self.commit + 1, core.commit)
        self.commit = core.commit
        self._world.trace.add(self._world.now, "commits", self._name, self.commit)
        last, term = entries[-1][1:] if entries else (0, 0)
        holders = self._world.members_with_entry(last, term)
        self._world.checker.on_commit(self._name, core.term, entries, holders, self.last_entry)

    def before_snapshot_install(self, base: int, term: int) -> None:
        """Record that a snapshot up to entry `base` is about to replace the log, unless the log has that entry."""
        assert self._core is not None
        self.observe_log()
        storage = self._core.storage
        self._installing_snapshot = base >= storage.first_index and storage.term(base) != term
        if self._installing_snapshot:
            if base < storage.last_index:
                self._world.checker.on_truncate(self._name, base, self._core.term)
            self._terms = [term]
            self._terms_start = base

    def after_snapshot_install(self, base: int) -> None:
        """Record that the snapshot has been installed."""
        self._installing_snapshot = False
        self.commit = max(self.commit, base)
        self._world.checker.members.on_ack(self._name, base)  # As in `on_commit`, committed entries count as stored.
