"""Applies committed entries to a member's state, either immediately or, on a slow member, with a delay."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from chaos.simulation.checker import InvariantViolation, RaftChecker
from chaos.simulation.replica import SimulatedReplica
from consensus.errors import InvalidCommand
from consensus.log.port import Entry
from consensus.raft.storage import MEMBERSHIP, NO_OP, RaftEntry, RaftStorage
from consensus.state.commands.base import Command, CommandResult
from consensus.state.commands.codec import decode


class ApplierWorld(Protocol):
    """The parts of the simulated world that an `Applier` uses."""

    checker: RaftChecker
    now: float

    def on_applied(self, index: int, command: Command, result: CommandResult) -> None:
        """Record that a member has applied the command at `index`."""


class Applier:
    """The component that applies a member's committed log entries to its replica.

    `results` maps the index of each entry that the current process has applied to its result.
    """

    def __init__(self, name: str, world: ApplierWorld, replica: SimulatedReplica) -> None:
        self._name = name
        self._world = world
        self._replica = replica
        self.results: dict[int, CommandResult] = {}
        self.batch_seconds = 0.0  # Seconds that it takes to apply one batch. 0 applies everything immediately.
        self.batch_size = 0  # Maximum number of entries in a batch. Only used if `batch_seconds` is set.
        self._next_batch_at = 0.0
        self._initial_commit = 0

    def on_start(self, commit: int) -> None:
        """Reset for a new process, whose initial commit index is `commit`."""
        self.results = {}
        self._next_batch_at = 0.0
        self._initial_commit = commit

    def apply(self, commit: int, read: Callable[[int, int], list[RaftEntry]]) -> None:
        """Apply the committed entries that are due now. `read` returns the entries in an inclusive range."""
        applied = self._replica.applied
        is_busy = self.batch_seconds and self._world.now < self._next_batch_at
        if commit <= max(applied, self._initial_commit) or is_busy:
            return

        last_index = min(commit, applied + self.batch_size) if self.batch_seconds else commit
        self._next_batch_at = self._world.now + self.batch_seconds
        pending = read(applied + 1, last_index)
        entries = [
            Entry(index, command[1:], is_noop=command[:1] == NO_OP, is_membership=command[:1] == MEMBERSHIP)
            for command, index, _ in pending
        ]
        for entry, result in zip(entries, self._replica.apply(entries, last_index), strict=False):
            if entry.is_noop or entry.is_membership:
                continue
            try:
                envelope = decode(entry.payload)
            except InvalidCommand as error:
                detail = f"{self._name} cannot decode entry {entry.index}: {error}"
                raise InvariantViolation("proposed entries can be decoded", detail) from error
            self.results[entry.index] = result
            self._world.checker.on_apply(self._name, (envelope.proposer, envelope.sequence), entry.index, result)
            self._world.on_applied(entry.index, envelope.command, result)


def read_range(storage: RaftStorage, start: int, end: int) -> list[RaftEntry]:
    """Return the entries from `start` to `end` inclusive, whether they are cached or on disk."""
    entries: list[RaftEntry] = []
    while start <= end and (batch := storage.range(start, end + 1)):
        entries += batch
        _, last_index, _ = batch[-1]
        start = last_index + 1
    return entries
