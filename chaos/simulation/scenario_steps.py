"""The operations that scenarios are built from: controlling the network and the processes, and waiting.

A scenario is a generator that yields the number of seconds to wait before it continues. It must not leave behind any
fault that `ScenarioDriver.reset` cannot undo.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable
from random import Random
from typing import Protocol

from chaos.simulation.checker import RaftChecker
from chaos.simulation.leased.world import LeaseWorld
from chaos.simulation.machine import CrashTrigger, Machine
from chaos.simulation.network import DropFilter, SimulatedNetwork
from chaos.simulation.plan import ETCD, SimulationPlan
from chaos.simulation.trace import SimulationTrace
from consensus.errors import LogError

_POLL_SECONDS = 0.01

Pair = tuple[str, str]  # (sender, receiver)


class ScenarioWorld(Protocol):
    """The parts of the simulated world that faults and scenarios use."""

    plan: SimulationPlan
    machines: dict[str, Machine]
    network: SimulatedNetwork
    checker: RaftChecker
    trace: SimulationTrace
    now: float
    lease_world: LeaseWorld | None

    def schedule(self, delay: float, key: str, call: Callable[[], None]) -> None:
        """Run `call` after `delay` simulated seconds."""

    def crash(self, name: str, *, power_lost: bool, restart_seconds: float | None = None) -> None:
        """Crash a member. It is restarted after `restart_seconds`, or after a random delay."""


def request_read_index(world: ScenarioWorld, machine: Machine) -> None:
    """Request a read index from a member, and pass the result to the checker."""
    checker = world.checker
    min_index = checker.highest_acknowledged

    def on_result(result: int | LogError) -> None:
        if isinstance(result, int):
            checker.check_read_index(machine.name, result, min_index)

    machine.read_index(on_result)


def current_leader(world: ScenarioWorld) -> Machine | None:
    """Return the leader with the highest term, or None if there is no leader."""
    leaders = [machine for machine in world.machines.values() if machine.status.is_leader]
    return max(leaders, key=term, default=None)


def term(machine: Machine) -> int:
    """Return the member's current term, or 0 if it is not running."""
    return machine.status.term


def last_index(machine: Machine) -> int:
    """Return the index of the member's last entry on disk, or 0 if it is not running."""
    return machine.member.core.storage.wal.last_index if machine.member else 0


class ScenarioDriver:
    """The interface through which a scenario controls the simulated world."""

    def __init__(self, world: ScenarioWorld, rng: Random) -> None:
        self.world = world
        self.rng = rng
        self.timing = world.plan.timing
        self._cuts: list[Pair] = []
        self._paused: list[Machine] = []

    def wait_until(self, condition: Callable[[], bool], seconds: float) -> Generator[float, None, bool]:
        """Wait up to `seconds` for a condition, and return whether it became true."""
        deadline = self.world.now + seconds
        while not (satisfied := condition()) and self.world.now < deadline:
            yield _POLL_SECONDS
        return satisfied

    def wait_for_leader(self) -> Generator[float, None, Machine | None]:
        """Wait for a leader whose entries all members have, then return the current leader, if any."""

        def settled() -> bool:
            leader = current_leader(self.world)
            return leader is not None and all(
                last_index(machine) == last_index(leader) for machine in self.world.machines.values()
            )

        yield from self.wait_until(settled, 4 * self.timing.election_max)
        return current_leader(self.world)

    def others(self, *excluded: Machine) -> list[Machine]:
        """Return all members except the given ones, in random order."""
        machines = [machine for machine in self.world.machines.values() if machine not in excluded]
        self.rng.shuffle(machines)
        return machines

    def cut(self, senders: Iterable[Machine], receivers: Iterable[Machine]) -> None:
        """Drop all messages from `senders` to `receivers` from now on."""
        names = [machine.name for machine in receivers]
        self._cut([(sender.name, name) for sender in senders for name in names if sender.name != name])

    def cut_from_etcd(self, machines: Iterable[Machine]) -> None:
        """Drop all messages between these members and etcd from now on, if the run uses etcd."""
        if self.world.plan.engine == ETCD:
            for machine in machines:
                self._cut([(machine.name, ETCD), (ETCD, machine.name)])

    def _cut(self, pairs: list[Pair]) -> None:
        for pair in pairs:
            self.world.network.cut(*pair, buffer=False)
            self._cuts.append(pair)

    def partition(self, *sides: Iterable[Machine]) -> None:
        """Heal all earlier cuts, then partition the network so that members reach only their own side.

        Only the last side reaches etcd.
        """
        self.heal()
        groups = [list(side) for side in sides]
        for group in groups:
            self.cut(group, [machine for other in groups if other is not group for machine in other])
        self.cut_from_etcd(machine for group in groups[:-1] for machine in group)

    def heal(self) -> None:
        """Heal all cuts that the scenario made."""
        cuts = self._cuts
        self._cuts = []
        for pair in cuts:
            self.world.network.heal(*pair)

    def move_away(self, machine: Machine, round_trip_seconds: float) -> None:
        """Give all links of a member this round-trip time, including those to etcd."""
        for pair, link in self.world.network.links.items():
            if machine.name in pair:
                link.delay = round_trip_seconds / 2

    def set_drop_filter(self, drop_filter: DropFilter | None) -> None:
        """Drop the messages that match this filter. It replaces any earlier filter."""
        self.world.network.drop_filter = drop_filter

    def pause(self, machine: Machine) -> None:
        """Pause the member's process until it is resumed."""
        machine.paused_until = self.world.now + 1000.0
        self._paused.append(machine)

    def resume(self, machine: Machine) -> None:
        """Resume a paused process."""
        machine.resume()

    def arm_crashes(self, machine: Machine, first: CrashTrigger, *others: CrashTrigger) -> None:
        """Arm one crash trigger for the current process, and one for each of the next processes."""
        machine.arm_crash(first)
        machine.pending_crashes.extend(others)

    def random_crash_trigger(self) -> CrashTrigger:
        """Return a random crash trigger."""
        power_lost = self.rng.random() < 0.6
        triggers = (
            CrashTrigger(syncs=self.rng.randint(1, 9), power_lost=power_lost),
            CrashTrigger(messages=self.rng.randint(1, 6), power_lost=power_lost),
            CrashTrigger(on_overwrite=True),
        )
        return self.rng.choice((*triggers, triggers[0]))

    def reset(self) -> None:
        """Heal the cuts, restore the delays, remove the drop filter, and resume paused processes."""
        self.heal()
        plan = self.world.plan
        for pair, link in self.world.network.links.items():
            link.delay = plan.delays.get(pair, plan.delay)
        self.set_drop_filter(None)
        paused = self._paused
        self._paused = []
        for machine in paused:
            machine.resume()
