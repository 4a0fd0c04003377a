"""Adds leases to a simulated world: each member's metadata server and gateway, their network, and the checks."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Protocol

from chaos.simulation.checker import InvariantViolation, RaftChecker
from chaos.simulation.leased.checker import ReadChecker
from chaos.simulation.leased.gateway import SimulatedGateway
from chaos.simulation.leased.metadata import SimulatedMetadataServer
from chaos.simulation.leased.model import ReferenceModel
from chaos.simulation.leased.network import LeaseNetwork
from chaos.simulation.machine import Machine
from chaos.simulation.network import SimulatedNetwork
from chaos.simulation.plan import SimulationPlan
from chaos.simulation.replica import DatabaseReplica
from chaos.simulation.trace import SimulationTrace
from consensus.raft.node import RaftNode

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

    def __init__(self, server: SimulatedMetadataServer, gateway: SimulatedGateway) -> None:
        self._server = server
        self._gateway = gateway

    def on_start(self) -> None:
        self._server.on_start()

    def before_step(self, member: RaftNode) -> None:
        self._server.before_step(member)

    def after_step(self, member: RaftNode) -> None:
        self._server.after_step(member)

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
        self.lease_network = LeaseNetwork(plan, world.schedule, world.network, self._incarnation_of, self._deliver)
        # Makes a client read one key on each of these nodes in turn.
        self.read_on: Callable[[list[str]], None] = lambda _: None
        self.push: Callable[[], None] = lambda: None  # Makes a client propose a command.
        self.metadata_servers: dict[str, SimulatedMetadataServer] = {}
        self.gateways: dict[str, SimulatedGateway] = {}
        for name, machine in world.machines.items():
            replica = machine.replica
            assert isinstance(replica, DatabaseReplica)
            # The label strings seed the generators. Changing one would change the run of every seed with leases.
            server = SimulatedMetadataServer(
                machine, replica, world, self.lease_network, Random(f"metadata/{plan.seed}/{name}")
            )
            gateway = SimulatedGateway(
                server, directory / f"{name}.state", world, Random(f"gateway/{plan.seed}/{name}")
            )
            server.on_released = self._check_released
            self.metadata_servers[name], self.gateways[name] = server, gateway
            machine.hooks = _LeaseHooks(server, gateway)

    def clear_faults(self) -> None:
        """Undo all lease faults."""
        self.lease_network.blocked.clear()
        self.lease_network.delay_override = None
        for machine in self._world.machines.values():
            machine.applier.batch_seconds = 0.0
        for server in self.metadata_servers.values():
            server.draining = False
        for gateway in self.gateways.values():
            gateway.stalls = None

    @property
    def members_without_lease(self) -> list[str]:
        """The members that should hold a lease but do not.

        This excludes members that are suspended, or that have not requested a lease since their suspension ended.
        """
        suspended = set()
        for server in self.metadata_servers.values():
            if server.grantor is not None:
                statuses = server.grantor.member_statuses(self._now(server))
                suspended |= {item.node for item in statuses if item.suspended_until or item.reason.startswith("slow")}
        holding = {
            name
            for name, item in self.metadata_servers.items()
            if item.holder and item.holder.has_lease(self._now(item))
        }
        return [name for name in self.metadata_servers if name not in holding | suspended]

    def check_final_state(self) -> None:
        """Check that every member holds a lease again, and that every acknowledged write is stable."""
        if missing := self.members_without_lease:
            raise InvariantViolation("leases are granted again after faults end", f"{missing[0]} has no lease")
        for name, server in self.metadata_servers.items():
            stable = server.holder.stable if server.holder else 0
            if stable < self._world.checker.highest_acknowledged:
                detail = (
                    f"{name} has stable index {stable}, but {self._world.checker.highest_acknowledged} was acknowledged"
                )
                raise InvariantViolation("all writes become stable after faults end", detail)

    def close(self) -> None:
        """Close all open files."""
        for gateway in self.gateways.values():
            gateway.close()

    def _check_released(self, name: str, roster_mod_index: int) -> None:
        mod_indexes = [item.replica.lease_holders()[1] for item in self.metadata_servers.values() if item.holder]
        if max(mod_indexes) > roster_mod_index:  # The node may have been added to the roster again.
            return
        server = self.metadata_servers[name]
        status, now = server.lease_status(), server.machine.boottime()
        if status is not None and now < status.lease_until:
            remaining_seconds = status.lease_until - now
            raise InvariantViolation(
                "removed nodes hold no lease", f"the lease of {name} is valid for another {remaining_seconds:.2f} s"
            )

    def _now(self, server: SimulatedMetadataServer) -> float:
        return server.machine.boottime()

    def _incarnation_of(self, name: str) -> int:
        machine = self._world.machines[name]
        return machine.incarnation if machine.member is not None else 0

    def _deliver(self, sender: str, receiver: str, message: bytes) -> None:
        self.metadata_servers[receiver].receive(sender, message)
