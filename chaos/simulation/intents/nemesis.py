"""The faults of a run: crashes, partitions, leader changes and membership changes."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Protocol

from msgspec.structs import replace

from chaos.simulation.intents.member import Gateway, MemberWorld, Process, SimulatedMember

_MIN_MEMBERS = 2


class NemesisWorld(MemberWorld, Protocol):
    """The parts of the simulated world that faults use."""

    def add_member(self, name: str) -> None:
        """Start a member with an empty disk and a new id."""

    def remove_member(self, member: SimulatedMember) -> None:
        """Remove a member from the cluster. It keeps running for a while."""


class IntentNemesis:
    """The fault injector of one run. Each seed enables only some faults, so that one kind does not mask another."""

    def __init__(self, world: NemesisWorld) -> None:
        self._world = world
        self._events = world.events
        self._rng = world.events.rng
        faults: tuple[Callable[[Gateway], None], ...] = (
            self._kill_gateway,
            self._stop_gateway,
            self._pause_gateway,
            self._kill_member,
            self._lose_power,
            self._isolate,
            self._cut_from_leader,
            self._cut_from_peers,
            self._slow_down,
            self._change_leader,
            self._remove,
            self._leave,
        )
        self._faults = self._rng.sample(faults, self._rng.randint(2, 6))

    def strike(self, gateway: Gateway) -> None:
        """Inject a random fault into a gateway, its member or the log."""
        if self._events.faults_stopped or gateway.loop.is_killed:
            return
        fault = self._rng.choice(self._faults)
        self._events.record("fault", fault.__name__.strip("_"), gateway.member.name)
        self._world.counts["faults"] += 1
        fault(gateway)

    def _draw_seconds(self) -> float:
        return self._rng.choice((0.3, 2.0, 6.0)) * self._rng.random()

    def _kill(self, process: Process) -> None:
        process.kill()
        self._world.counts["crashes"] += 1
        self._events.later(self._draw_seconds(), process.member.restart_killed_processes)

    def _kill_gateway(self, gateway: Gateway) -> None:
        self._kill(gateway)

    def _stop_gateway(self, gateway: Gateway) -> None:
        """Stop a gateway cleanly, while the other gateway of its member keeps using the intents."""

        async def stop() -> None:
            await gateway.registry.intents.close()
            self._events.later(0.0, partial(self._kill, gateway))

        gateway.spawn(stop)

    def _pause_gateway(self, gateway: Gateway) -> None:
        gateway.loop.paused_until = self._events.now + self._draw_seconds()

    def _kill_member(self, gateway: Gateway) -> None:
        gateway.member.kill()
        self._kill(gateway)

    def _lose_power(self, gateway: Gateway) -> None:
        """Cut the power. The member may then serve requests before it has caught up with the log."""
        gateway.member.lose_power()
        self._kill(gateway)
        self._cut_from_leader(gateway)

    def _isolate(self, gateway: Gateway) -> None:
        member = gateway.member
        member.cut_off_until = member.replica.cut_off_until = self._events.now + self._draw_seconds()

    def _cut_from_leader(self, gateway: Gateway) -> None:
        gateway.member.replica.cut_off_until = self._events.now + self._draw_seconds()

    def _cut_from_peers(self, gateway: Gateway) -> None:
        gateway.member.cut_off_until = self._events.now + self._draw_seconds()

    def _slow_down(self, gateway: Gateway) -> None:
        """Make a random member apply entries late, so that they take long to become stable."""
        member = self._rng.choice([gateway.member, *self._world.members.values()])
        member.replica.slow_until = self._events.now + 2 + self._draw_seconds()

    def _change_leader(self, _: Gateway) -> None:
        self._world.log.leaderless_until = self._events.now + self._draw_seconds()
        self._world.counts["leader_changes"] += 1

    def _leave(self, gateway: Gateway) -> None:
        """Mark a member as leaving, and then remove it."""
        log = self._world.log
        leaving_id = gateway.member.id
        log.change_members(
            [replace(member, leaving=True) if member.id == leaving_id else member for member in log.membership.members]
        )
        self._events.later(self._draw_seconds(), partial(self._remove, gateway))

    def _remove(self, gateway: Gateway) -> None:
        """Remove a member at once. Half of the time, a new member then joins under its name."""
        member = gateway.member
        if member.replica.is_member and len(self._world.log.membership.members) > _MIN_MEMBERS:
            self._world.remove_member(member)
            if self._rng.random() < 0.5:
                self._events.later(self._draw_seconds(), partial(self._world.add_member, member.name))
