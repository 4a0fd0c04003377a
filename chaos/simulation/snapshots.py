"""Simulated snapshot transfer between members.

The steps are those of `consensus.snapshots.sync`: the log records the expected snapshot, the snapshot replaces the
state, and the log continues after it.
"""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Protocol

from chaos.simulation.machine import Machine
from chaos.simulation.network import SimulatedNetwork
from chaos.simulation.replica import SnapshotData
from chaos.simulation.trace import SimulationTrace
from consensus.raft.node import RaftNode

_MAX_DELAY_SECONDS = 1.5


class InstallerWorld(Protocol):
    """The parts of the simulated world that a `SnapshotInstaller` uses."""

    machines: dict[str, Machine]
    network: SimulatedNetwork
    trace: SimulationTrace
    now: float

    def schedule(self, delay: float, key: str, call: Callable[[], None]) -> None:
        """Run `call` after `delay` simulated seconds."""


class SnapshotInstaller:
    """The component that installs a snapshot when a member needs entries that have been compacted."""

    def __init__(self, machine: Machine, world: InstallerWorld, rng: Random) -> None:
        self._machine = machine
        self._world = world
        self._rng = rng
        self._fetching_incarnation = 0  # The incarnation that is fetching a snapshot, or 0 if none is.
        self.count = 0

    def fetch_if_needed(self, member: RaftNode) -> None:
        """Start fetching a snapshot if the Raft node needs one."""
        sender = member.core.snapshot_source
        incarnation = self._machine.incarnation
        if sender is not None and self._fetching_incarnation != incarnation:
            self._fetching_incarnation = incarnation
            self._later(lambda: self._fetch(sender, incarnation))

    def _fetch(self, sender: str, incarnation: int) -> None:
        source = self._world.machines[sender]
        replica = source.replica
        pairs = ((sender, self._machine.name), (self._machine.name, sender))
        if self._fetching_incarnation == incarnation:
            self._fetching_incarnation = 0
        if source.member is None or any(self._world.network.links[pair].cuts for pair in pairs):
            return
        term = source.member.core.storage.term(replica.applied)
        if term is None or self._machine.incarnation != incarnation:
            return
        self._fetching_incarnation = incarnation
        snapshot = replica.take_snapshot(term)
        self._later(lambda: self._machine.enqueue(lambda member: self._install(member, snapshot, incarnation)))

    def _install(self, member: RaftNode, snapshot: SnapshotData, incarnation: int) -> None:
        machine = self._machine
        replica = machine.replica
        if self._fetching_incarnation != incarnation or machine.incarnation != incarnation:
            return

        self._fetching_incarnation = 0
        base = snapshot.applied
        term = snapshot.term
        if base <= replica.applied or machine.volume.full:
            return

        self._world.trace.add(self._world.now, "snapshot", machine.name, replica.applied, base)
        machine.observer.before_snapshot_install(base, term)
        member.core.storage.set_snapshot_base((base, term))
        replica.install(snapshot)
        member.apply_snapshot(base, term, replica.membership())
        machine.observer.after_snapshot_install(base)
        self.count += 1

    def _later(self, call: Callable[[], None]) -> None:
        self._world.schedule(_MAX_DELAY_SECONDS * self._rng.random(), self._machine.name, call)
