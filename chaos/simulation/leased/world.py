"""Adds leases to a simulated world: each member's metadata server and gateway, their network, and the checks."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Protocol

from chaos.simulation.checker import InvariantViolation, RaftChecker
from chaos.simulation.etcd import EtcdMachine
from chaos.simulation.leased.checker import ReadChecker
from chaos.simulation.leased.client import RegistryClient
from chaos.simulation.leased.failover_checker import FailoverChecker
from chaos.simulation.leased.gateway import SimulatedGateway
from chaos.simulation.leased.metadata import SimulatedMetadataServer
from chaos.simulation.leased.model import ReferenceModel
from chaos.simulation.leased.network import LeaseNetwork
from chaos.simulation.machine import Machine
from chaos.simulation.network import SimulatedNetwork
from chaos.simulation.plan import SimulationPlan
from chaos.simulation.trace import SimulationTrace
from consensus.leases import LEASE_SECONDS, drift_margin
from consensus.state.commands.base import Command, CommandResult
from consensus.state.commands.cluster import AddLeaseHolder

# The time until every member has a lease again: the lease duration, two drift margins, and some slack.
LEASE_RECOVERY_SECONDS = 6.0


class HostWorld(Protocol):
    """The parts of the simulated world that a `LeaseWorld` uses."""

    plan: SimulationPlan
    machines: dict[str, Machine]
    network: SimulatedNetwork
    checker: RaftChecker
    trace: SimulationTrace
    now: float

    def schedule(self, delay: float, key: str, call: Callable[[], None]) -> None:
        """Run `call` after `delay` simulated seconds."""


class _LeaseHooks:
    """The `chaos.simulation.machine.MachineHooks` that run the lease components of one member."""

    def __init__(self, server: SimulatedMetadataServer, gateway: SimulatedGateway, checker: FailoverChecker) -> None:
        self.before_step = server.before_step
        self._server = server
        self._gateway = gateway
        self._checker = checker

    def on_start(self) -> None:
        self._checker.on_start(self._server.machine)
        self._server.on_start()

    def after_step(self) -> None:
        self._checker.after_step(self._server.machine)
        self._server.after_step()

    def on_stop(self, *, power_lost: bool) -> None:
        self._server.on_stop(power_lost=power_lost)
        if power_lost:
            self._gateway.close()


class LeaseWorld:
    """The lease components of one simulated world. Create it after the world's machines."""

    def __init__(self, world: HostWorld, directory: Path) -> None:
        self._world = world
        plan = world.plan
        self.model = ReferenceModel()
        self.read_checker = ReadChecker(self.model)
        self.lease_network = LeaseNetwork(plan, world.schedule, world.network, self._deliver)
        self.clients: list[RegistryClient] = []
        self._added_at: dict[str, int] = {}  # The last index at which each node was added to the roster.
        # For each node, its last removal from the roster: the roster's mod index, and the time when that became stable.
        self._removals: dict[str, tuple[int, float]] = {}
        self.metadata_servers: dict[str, SimulatedMetadataServer] = {}
        self.gateways: dict[str, SimulatedGateway] = {}
        self.failover_checker = FailoverChecker(self.metadata_servers, world.checker)
        for name, machine in world.machines.items():
            # The label strings seed the generators. Changing one would change the run of every seed with leases.
            server = SimulatedMetadataServer(
                machine, directory, world, self.lease_network, Random(f"metadata/{plan.seed}/{name}")
            )
            gateway = SimulatedGateway(
                server, directory / f"{name}.state", world, Random(f"gateway/{plan.seed}/{name}")
            )
            server.on_tick = self._check_tick
            self.metadata_servers[name] = server
            self.gateways[name] = gateway
            machine.hooks = _LeaseHooks(server, gateway, self.failover_checker)

    def on_applied(self, index: int, command: Command, result: CommandResult) -> None:
        """Record that a member has applied the command at `index`."""
        self.model.apply(index, command, result)
        if isinstance(command, AddLeaseHolder):
            self._added_at[command.member] = max(index, self._added_at.get(command.member, 0))

    def suspend(self, machine: Machine, seconds: float) -> None:
        """Suspend a machine with its gateway. Only the clock that leases use keeps running."""
        machine.paused_until = max(machine.paused_until, self._world.now + seconds)
        machine.suspended_seconds += seconds
        self.gateways[machine.name].loop.paused_until = self._world.now + seconds

    def set_clients_stopped(self, *, stopped: bool) -> None:
        """Stop the clients from sending requests of their own, or let them continue."""
        for client in self.clients:
            client.stopped = stopped

    def clear_faults(self) -> None:
        """Undo all lease faults."""
        self.set_clients_stopped(stopped=False)
        self.lease_network.blocked.clear()
        self.lease_network.kept_out_of_roster.clear()
        self.lease_network.delay_override = None
        for machine in self._world.machines.values():
            machine.applier.batch_seconds = 0.0
            machine.reports_silence = True
            if isinstance(machine, EtcdMachine):
                machine.watch_stalled = machine.store.frozen = False
        for server in self.metadata_servers.values():
            server.leadership_stalled = False
            server.end_drain()
            server.set_fit_to_lead(is_fit=True)
        for gateway in self.gateways.values():
            gateway.stalls = None
            gateway.leaves_txns_open = True

    @property
    def members_without_lease(self) -> list[str]:
        """The members that should hold a lease but do not.

        This excludes members that are suspended, or that have not requested a lease since their suspension ended.
        """
        suspended = set()
        for server in self.metadata_servers.values():
            if server.grantor is not None:
                statuses = server.grantor.member_statuses(self._now(server))
                suspended |= {
                    status.node for status in statuses if status.suspended_until or status.reason.startswith("slow")
                }
        holding = {
            name
            for name, server in self.metadata_servers.items()
            if server.holder and server.holder.has_lease(self._now(server))
        }
        return [name for name in self.metadata_servers if name not in holding | suspended]

    def check_final_state(self) -> None:
        """Check that there is one grantor, that every member holds a lease, and that every entry is stable."""
        grantors = [name for name, server in self.metadata_servers.items() if server.grantor]
        if len(grantors) != 1:
            raise InvariantViolation("there is one grantor after faults end", f"the grantors are {grantors}")
        if missing := self.members_without_lease:
            raise InvariantViolation("leases are granted again after faults end", f"{missing[0]} has no lease")
        for name, server in self.metadata_servers.items():
            stable = server.holder.stable if server.holder else 0
            commit = self._world.checker.highest_committed
            if min(stable, server.replica.applied) < commit:
                detail = f"{name} has stable index {stable} and applied {server.replica.applied} of {commit} entries"
                raise InvariantViolation("all writes become stable after faults end", detail)

    def close(self) -> None:
        """Close all open files."""
        for gateway in self.gateways.values():
            gateway.close()
            gateway.loop.close()

    def _check_tick(self, server: SimulatedMetadataServer) -> None:
        self._check_removals(server)
        self.failover_checker.on_tick(server)

    def _check_removals(self, server: SimulatedMetadataServer) -> None:
        """Check that a node gets no new lease from when its removal is stable until it is added again."""
        state = server.applied_state
        stable_index = server.grantor.stable_index(self._now(server)) if server.grantor else None
        if stable_index is not None and stable_index >= state.holders_mod_index:
            for name in self.metadata_servers:
                is_new = not self._is_removed(name) and self._added_at.get(name, 0) <= state.holders_mod_index
                if is_new and name not in state.holders:
                    self._removals[name] = state.holders_mod_index, self._world.now

        for name, (_, stable_at) in self._removals.items():
            removed = self.metadata_servers[name]
            status = removed.lease_status() if self._is_removed(name) else None
            seconds = 0 if status is None else status.lease_until - self._now(removed)
            ends_after = self._world.now + seconds - stable_at
            if seconds > 0 and ends_after > LEASE_SECONDS + drift_margin(LEASE_SECONDS):
                detail = f"the lease of {name} ends {ends_after:.2f} s after its removal became stable"
                raise InvariantViolation("removed nodes get no new lease", detail)

    def _is_removed(self, name: str) -> bool:
        return name in self._removals and self._added_at.get(name, 0) <= self._removals[name][0]

    def _now(self, server: SimulatedMetadataServer) -> float:
        return server.machine.boottime()

    def _deliver(self, sender: str, receiver: str, message: bytes) -> None:
        self.metadata_servers[receiver].receive(sender, message)
