"""The state behind a member's log. It applies committed entries like `consensus.replica`, but synchronously.

Most seeds only track the applied index and the membership. The others run the real state machine. Both kinds of
replica revert to their last checkpoint after a power loss.
"""

from __future__ import annotations

import shutil
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from consensus.db import files
from consensus.db.snapshot import SnapshotMeta, describe, verify
from consensus.log.port import Entry
from consensus.model.members import Membership
from consensus.replica import AppliedState
from consensus.state.commands.base import CommandResult
from consensus.state.machine import StateMachine

CLUSTER = "simulation"


@dataclass(frozen=True, slots=True)
class SnapshotData:
    """A snapshot in transit to another member."""

    applied: int
    term: int
    content: bytes
    metadata: SnapshotMeta | None = None  # Only a database has metadata.


class SimulatedReplica(Protocol):
    """The state to which a member applies its log. `durable` is the applied index that survives a power loss."""

    applied: int
    durable: int

    def open(self) -> None:
        """Open the state when the process starts."""

    def apply(self, entries: Sequence[Entry], commit: int) -> list[CommandResult]:
        """Apply the entries up to `commit`, and return their results if there is a real state machine."""

    def checkpoint(self) -> None:
        """Make the applied state durable."""

    def close(self, *, power_lost: bool) -> None:
        """Close the state when the process ends."""

    def hash(self) -> str:
        """Return a hash that is equal on replicas that have applied the same entries."""

    def membership(self) -> Membership | None:
        """Return the membership as of the applied index."""

    def take_snapshot(self, term: int) -> SnapshotData:
        """Take a snapshot of the applied state. `term` is the term of the last applied entry."""

    def install(self, snapshot: SnapshotData) -> None:
        """Replace the applied state durably with a snapshot from another member."""

    def wipe(self) -> None:
        """Erase the state, which must be closed."""


class CounterReplica:
    """A replica that only tracks the applied index and the membership."""

    def __init__(self) -> None:
        self.applied = self.durable = 0
        self._membership = self._durable_membership = b""

    def open(self) -> None:
        """Do nothing, because there is no state to load."""

    def apply(self, entries: Sequence[Entry], commit: int) -> list[CommandResult]:
        """Advance the applied index to `commit`."""
        for entry in entries:
            if entry.is_membership:
                self._membership = entry.payload
        self.applied = commit
        return []

    def checkpoint(self) -> None:
        """Mark the applied index as durable."""
        self.durable = self.applied
        self._durable_membership = self._membership

    def close(self, *, power_lost: bool) -> None:
        """Revert to the last checkpoint if power was lost."""
        if power_lost:
            self.applied = self.durable
            self._membership = self._durable_membership

    def hash(self) -> str:
        """Return the encoded membership, because there is no other state to compare."""
        return self._membership.decode()

    def membership(self) -> Membership | None:
        """Return the membership as of the applied index."""
        return Membership.decode(self._membership) if self._membership else None

    def take_snapshot(self, term: int) -> SnapshotData:
        """Return the applied index and the membership."""
        return SnapshotData(self.applied, term, self._membership)

    def install(self, snapshot: SnapshotData) -> None:
        """Take the applied index and the membership from a snapshot."""
        self.applied = snapshot.applied
        self._membership = snapshot.content
        self.checkpoint()

    def wipe(self) -> None:
        """Return to the initial state."""
        self.install(SnapshotData(0, 0, b""))


class DatabaseReplica:
    """A replica that runs the real state machine in its own directory.

    Each checkpoint copies the database. A power loss restores that copy.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._durable_copy = directory.with_name(f"{directory.name}.durable")
        self._state: StateMachine | None = None
        self._applied_state: AppliedState | None = None
        self.applied = self.durable = 0

    @property
    def state(self) -> StateMachine:
        """The state machine. It is only available while the process is running."""
        assert self._state is not None
        return self._state

    def open(self) -> None:
        """Open the database and load its applied index."""
        self._state = StateMachine.open(self._directory, CLUSTER)
        self._applied_state = None
        self.applied = self._state.applied

    def apply(self, entries: Sequence[Entry], _: int) -> list[CommandResult]:
        """Apply the entries in one transaction."""
        results = self.state.apply(entries)
        self.applied = self.state.applied
        return results

    def checkpoint(self) -> None:
        """Checkpoint the database as in production, then copy it."""
        self.durable = self.state.checkpoint()
        shutil.rmtree(self._durable_copy, ignore_errors=True)
        self._durable_copy.mkdir()
        current = files.current(self._directory)
        assert current is not None
        # The WAL file is needed if a reader blocked the checkpoint.
        for name in (files.CURRENT, current.name, f"{current.name}-wal"):
            if (self._directory / name).exists():
                shutil.copyfile(self._directory / name, self._durable_copy / name)

    @property
    def applied_state(self) -> AppliedState:
        """The progress of the state machine, as `Replica.applied_state` reports it."""
        cached = self._applied_state
        state = self.state
        if cached is None or (cached.applied, cached.durable) != (self.applied, self.durable):
            roster = frozenset(state.lease_holders()), state.lease_holders_mod_index()
            cached = AppliedState(self.applied, state.generation, self.durable, *roster, state.membership())
            self._applied_state = cached
        return cached

    def take_snapshot(self, term: int) -> SnapshotData:
        """Take a snapshot of the applied state. `term` is the term of the last applied entry."""
        path = self._directory.with_name(f"{self._directory.name}.copy")
        path.unlink(missing_ok=True)
        backup = self.state.start_backup(path)
        while backup.step():
            pass
        return SnapshotData(self.applied, term, path.read_bytes(), describe(path, term))

    def install(self, snapshot: SnapshotData) -> None:
        """Replace the applied state with a snapshot from another member."""
        path = self._directory.with_name(f"{self._directory.name}.incoming")
        assert snapshot.metadata is not None
        path.write_bytes(snapshot.content)
        self.state.install(verify(path, snapshot.metadata, CLUSTER))
        self.applied = self.state.applied
        self.checkpoint()

    def close(self, *, power_lost: bool) -> None:
        """Close the database, and restore the copy from the last checkpoint if power was lost."""
        if self._state is not None:
            self._state.close()
            self._state = None
        if power_lost:
            shutil.rmtree(self._directory, ignore_errors=True)
            if self._durable_copy.exists():
                shutil.copytree(self._durable_copy, self._directory)
            self.applied = self.durable

    def hash(self) -> str:
        """Return a hash of all rows."""
        return self.state.hash()

    def membership(self) -> Membership | None:
        """Return the membership in the database."""
        return self.state.membership()

    def wipe(self) -> None:
        """Delete the database and its durable copy."""
        shutil.rmtree(self._directory, ignore_errors=True)
        shutil.rmtree(self._durable_copy, ignore_errors=True)
        self.applied = self.durable = 0
