"""The operations that lease scenarios are built from."""

from __future__ import annotations

from collections.abc import Generator

from chaos.simulation.leased.metadata import SimulatedMetadataServer
from chaos.simulation.leased.model import ReadKey
from chaos.simulation.leased.world import LeaseWorld
from chaos.simulation.machine import Machine
from chaos.simulation.scenario_steps import ScenarioDriver, current_leader, term
from consensus.leases import LEASE_SECONDS

NEW_GRANTOR_WAIT_SECONDS = 1.3 * LEASE_SECONDS  # A new grantor publishes a stable index within this time.
_READ_INTERVAL_SECONDS = 0.08

ScenarioSteps = Generator[float]


class LeaseScenarioDriver:
    """The interface through which a lease scenario controls the cluster and its lease components."""

    def __init__(self, driver: ScenarioDriver, lease_world: LeaseWorld) -> None:
        self.driver = driver
        self.lease_world = lease_world
        self.client = lease_world.clients[-1]
        self.rng = driver.rng

    def metadata_server(self, machine: Machine) -> SimulatedMetadataServer:
        """Return the metadata server of a member."""
        return self.lease_world.metadata_servers[machine.name]

    def has_lease(self, machine: Machine) -> bool:
        """Return whether the member holds a lease."""
        holder = self.metadata_server(machine).holder
        return holder is not None and holder.has_lease(machine.boottime())

    def stable(self, machine: Machine) -> int:
        """Return the highest stable index that the member has learnt."""
        holder = self.metadata_server(machine).holder
        return holder.stable if holder else 0

    def is_in_roster(self, machine: Machine, other: Machine) -> bool:
        """Return whether `other` is in the roster, according to the state of `machine`."""
        return machine.is_running and other.name in self.metadata_server(machine).applied_state.holders

    def wait_for_holders(self) -> Generator[float, None, tuple[Machine, list[Machine]] | None]:
        """Wait until the leader is the grantor and holds a lease, and at least one other member holds one too.

        Return the leader and the other holders in random order, or None after a timeout.
        """

        def settled() -> bool:
            leader = current_leader(self.driver.world)
            grantor = self.metadata_server(leader).grantor if leader else None
            return (
                leader is not None and grantor is not None and self.has_lease(leader) and len(self._holders(leader)) > 0
            )

        if not (yield from self.driver.wait_until(settled, 4 * LEASE_SECONDS)):
            return None
        leader = current_leader(self.driver.world)
        assert leader is not None
        return leader, self._holders(leader)

    def wait_for_successor(self, old: Machine, candidates: list[Machine]) -> Generator[float, None, Machine | None]:
        """Wait until one of `candidates` has replaced `old` as leader and advanced the stable index, and return it."""
        old_term = term(old)
        stable = self.stable(old)

        def has_successor() -> bool:
            new = current_leader(self.driver.world)
            return new in candidates and term(new) > old_term and self.stable(new) > stable

        seconds = 3 * self.driver.timing.election_max + 2 * NEW_GRANTOR_WAIT_SECONDS
        is_replaced = yield from self.driver.wait_until(has_successor, seconds)
        return current_leader(self.driver.world) if is_replaced else None

    def read_on(self, nodes: list[Machine], seconds: float, key: ReadKey | None = None) -> ScenarioSteps:
        """For `seconds`, repeatedly read a key on the first of `nodes` and then the same key on the others."""
        deadline = self.driver.world.now + seconds
        while self.driver.world.now < deadline:
            self.client.read_on([machine.name for machine in nodes], key)
            yield _READ_INTERVAL_SECONDS

    def slow_apply(self, machine: Machine, seconds: float) -> None:
        """Make the member take `seconds` to apply each entry from now on."""
        machine.applier.batch_seconds = seconds
        machine.applier.batch_size = 1

    def stop_applying(self, machine: Machine) -> None:
        """Make the member stop applying entries."""
        machine.applier.batch_seconds = 1.0
        machine.applier.batch_size = 0

    def _holders(self, leader: Machine) -> list[Machine]:
        return [machine for machine in self.driver.others(leader) if self.has_lease(machine)]
