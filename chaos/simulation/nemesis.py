"""The nemesis, which injects faults and then checks that the cluster recovers.

In the fault phase, the nemesis draws one fault after another from those that the seed enables, or repeats one scenario.
In the recovery phase, all faults are healed and all members restart. The cluster must then elect a leader and commit
within a bounded time. It must keep that leader and term from then on, even while one follower is partitioned and
rejoins.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from random import Random

from chaos.simulation.checker import InvariantViolation
from chaos.simulation.leased.driver import LeaseScenarioDriver
from chaos.simulation.leased.failover_scenarios import FAILOVER_SCENARIOS
from chaos.simulation.leased.faults import LEASE_FAULTS, LeaseFault
from chaos.simulation.leased.scenarios import LEASE_SCENARIOS
from chaos.simulation.leased.wan_scenarios import WAN_SCENARIOS
from chaos.simulation.machine import CrashTrigger, Machine
from chaos.simulation.plan import ETCD
from chaos.simulation.scenario_steps import ScenarioDriver, ScenarioWorld, current_leader, request_read_index
from chaos.simulation.scenarios import SCENARIOS, Scenario

# In units of the maximum election timeout: the time allowed to elect a leader and commit, how long one follower is then
# partitioned, and how long after the start of that partition the leader must still be the same.
_ELECTION_TIMEOUTS = 5.0
_PARTITION_TIMEOUTS = 2.5
_STABILITY_TIMEOUTS = 4.0
RECOVERY_TIMEOUTS = _ELECTION_TIMEOUTS + _STABILITY_TIMEOUTS + 0.1


class Nemesis:
    """The fault injector of one run. It starts as soon as it is created."""

    def __init__(self, world: ScenarioWorld) -> None:
        self._world = world
        self._plan = world.plan
        self._rng = Random(f"nemesis/{world.plan.seed}")
        self._stopped = False
        self.count = 0
        self._cuts: list[tuple[str, str]] = []
        self._driver = ScenarioDriver(world, self._rng)
        self._enabled_faults = [*world.plan.faults, *world.plan.lease_faults]
        if world.lease_world and world.plan.lease_scenario:
            lease_driver = LeaseScenarioDriver(self._driver, world.lease_world)
            lease_scenario = (LEASE_SCENARIOS | FAILOVER_SCENARIOS | WAN_SCENARIOS)[world.plan.lease_scenario]
            self._advance(self._repeat(lambda _: lease_scenario(lease_driver)))
        elif world.plan.scenario is None:
            self._schedule_fault()
        else:
            self._advance(self._repeat(SCENARIOS[world.plan.scenario]))

    # Fault phase

    def _schedule_fault(self) -> None:
        self._world.schedule(self._rng.expovariate(1 / self._plan.mean_fault_interval), "nemesis", self._inject_fault)

    def _inject_fault(self) -> None:
        if self._stopped:
            return
        fault = self._rng.choice(self._enabled_faults)
        victim = self._choose_victim()
        self._world.trace.add(self._world.now, "fault", fault, victim.name)
        self.count += 1
        if fault in LEASE_FAULTS:
            self._inject_lease_fault(LEASE_FAULTS[fault], victim)
        else:
            _FAULTS[fault](self, victim)
        self._schedule_fault()

    def _inject_lease_fault(self, fault: LeaseFault, victim: Machine) -> None:
        assert self._world.lease_world is not None
        self._later(self._rng.uniform(0.5, 8.0), fault(self._world.lease_world, victim, self._rng))

    def _repeat(self, scenario: Scenario) -> Generator[float]:
        while True:
            yield self._rng.random() * self._plan.timing.election_max
            self._world.trace.add(self._world.now, "scenario", self._plan.lease_scenario or self._plan.scenario)
            self.count += 1
            yield from scenario(self._driver)
            self._driver.reset()
            if self._world.lease_world:
                self._world.lease_world.clear_faults()

    def _advance(self, steps: Generator[float]) -> None:
        if not self._stopped:
            self._world.schedule(next(steps), "nemesis", lambda: self._advance(steps))

    def _choose_victim(self) -> Machine:
        """Choose a random member, with a bias towards leaders."""
        leaders = [machine for machine in self._world.machines.values() if machine.status.is_leader]
        if leaders and self._rng.random() < 0.5:
            return self._rng.choice(leaders)
        return self._rng.choice(list(self._world.machines.values()))

    def _kill(self, victim: Machine) -> None:
        self._world.crash(victim.name, power_lost=False)

    def _power_loss(self, victim: Machine) -> None:
        self._world.crash(victim.name, power_lost=True)

    def _power_loss_at_sync(self, victim: Machine) -> None:
        victim.arm_crash(CrashTrigger(syncs=self._rng.randint(1, 6), power_lost=True))

    def _kill_at_sync(self, victim: Machine) -> None:
        """Kill the process at an fsync, so that the next one reads unsynced data, and then cut the power."""
        incarnation = victim.incarnation
        victim.arm_crash(CrashTrigger(syncs=self._rng.randint(1, 6)))

        def lose_power() -> None:
            if victim.incarnation > incarnation and victim.member is not None:
                self._world.crash(victim.name, power_lost=True)

        for _ in range(3):
            self._later(self._rng.uniform(0.1, 4.0), lose_power)

    def _crash_loop(self, victim: Machine) -> None:
        """Crash this process and the next few, each at a random fsync or sent message."""
        driver = self._driver
        driver.arm_crashes(victim, *(driver.random_crash_trigger() for _ in range(self._rng.randint(2, 5))))

    def _power_loss_at_overwrite(self, victim: Machine) -> None:
        self._driver.arm_crashes(victim, *[CrashTrigger(on_overwrite=True)] * self._rng.randint(1, 3))

    def _mass_power_loss(self, _: Machine) -> None:
        names = list(self._world.machines)
        if self._rng.random() < 0.5:  # Affect only a majority instead of all members.
            names = self._rng.sample(names, len(names) // 2 + 1)
        for name in names:
            self._world.crash(name, power_lost=True)

    def _isolate(self, victim: Machine) -> None:
        self._cut([*self._links_from(victim.name), *self._links_to(victim.name)], self._rng.uniform(0.3, 12.0))

    def _block_inbound(self, victim: Machine) -> None:
        self._cut(self._links_to(victim.name), self._rng.uniform(0.3, 8.0))

    def _block_outbound(self, victim: Machine) -> None:
        self._cut(self._links_from(victim.name), self._rng.uniform(0.3, 8.0))

    def _partition(self, _: Machine) -> None:
        names = list(self._plan.names)
        side = set(self._rng.sample(names, len(names) // 2))
        across = [pair for pair in self._world.network.links if (pair[0] in side) != (pair[1] in side)]
        self._cut(across, self._rng.uniform(0.3, 12.0))

    def _cut_link(self, victim: Machine) -> None:
        pair = self._rng.choice(self._links_from(victim.name))
        self._cut([pair, (pair[1], pair[0])] if self._rng.random() < 0.5 else [pair], self._rng.uniform(0.3, 8.0))

    def _cut_from_etcd(self, victim: Machine) -> None:
        pairs = [(victim.name, ETCD), (ETCD, victim.name)]
        self._cut(self._rng.choice((pairs, pairs[:1], pairs[1:])), self._rng.uniform(0.3, 8.0))

    def _cut_from_peers(self, victim: Machine) -> None:
        pairs = [*self._links_from(victim.name), *self._links_to(victim.name)]
        self._cut([pair for pair in pairs if ETCD not in pair], self._rng.uniform(0.3, 8.0))

    def _pause(self, victim: Machine) -> None:
        victim.paused_until = self._world.now + self._rng.choice((0.3, 1.0, 3.0, 8.0)) * self._rng.random()

    def _slow_link(self, victim: Machine) -> None:
        link = self._world.network.links[self._rng.choice(self._links_from(victim.name))]
        link.extra_delay = self._rng.choice((0.1, 0.5, 3.0))
        self._later(self._rng.uniform(0.5, 6.0), lambda: setattr(link, "extra_delay", 0.0))

    def _slow_disk(self, victim: Machine) -> None:
        victim.volume.max_sync_seconds = self._rng.choice((0.02, 0.1, 0.6))
        self._later(self._rng.uniform(0.5, 6.0), lambda: setattr(victim.volume, "max_sync_seconds", 0.0))

    def _full_disk(self, victim: Machine) -> None:
        victim.volume.full = True
        seconds = self._rng.uniform(0.2, 5.0)
        if self._rng.random() < 0.3:
            self._later(seconds * self._rng.random(), lambda: self._world.crash(victim.name, power_lost=True))
        self._later(seconds, lambda: setattr(victim.volume, "full", False))

    def _sync_error(self, victim: Machine) -> None:
        victim.volume.syncs_until_error = self._rng.randint(1, 4)

    def _transfer_leader(self, victim: Machine) -> None:
        peer = self._rng.choice([None, *(name for name in self._plan.names if name != victim.name)])
        victim.transfer_leadership(peer)

    def _transfer_and_block(self, victim: Machine) -> None:
        """Transfer leadership, block messages to the old leader, and keep sending reads to it."""
        leader = current_leader(self._world) or victim
        peer = self._rng.choice([name for name in self._plan.names if name != leader.name])
        self._cut(self._links_to(leader.name), self._rng.uniform(0.5, 3.0))
        leader.transfer_leadership(peer)
        for _ in range(12):
            self._later(
                self._rng.uniform(0.05, self._plan.timing.election_max), lambda: request_read_index(self._world, leader)
            )

    def _minority_leader(self, victim: Machine) -> None:
        """Leave the victim connected to one paused follower, which then gets messages from two leaders at once."""
        others = [name for name in self._plan.names if name != victim.name]
        follower = self._rng.choice(others)
        cut = [pair for pair in self._world.network.links if victim.name in pair and follower not in pair]
        self._cut(cut, self._rng.uniform(1.0, 8.0))
        self._world.machines[follower].paused_until = self._world.now + self._rng.uniform(0.5, 6.0)

    def _unreplicated_writes(self, victim: Machine) -> None:
        """Block the victim's outgoing messages so that its writes are not replicated, then cut its power."""
        self._cut(self._links_from(victim.name), self._rng.uniform(1.0, 5.0))
        self._later(self._rng.uniform(0.3, 4.0), lambda: self._world.crash(victim.name, power_lost=True))

    def _links_from(self, name: str) -> list[tuple[str, str]]:
        return [pair for pair in self._world.network.links if pair[0] == name]

    def _links_to(self, name: str) -> list[tuple[str, str]]:
        return [pair for pair in self._world.network.links if pair[1] == name]

    def _cut(self, pairs: list[tuple[str, str]], seconds: float) -> None:
        buffer = self._rng.random() < 0.4
        for pair in pairs:
            self._world.network.cut(*pair, buffer=buffer)
            self._cuts.append(pair)
        self._world.schedule(seconds, "nemesis", lambda: self._heal(pairs))

    def _heal(self, pairs: list[tuple[str, str]]) -> None:
        for pair in pairs:
            if pair in self._cuts:
                self._cuts.remove(pair)
                self._world.network.heal(*pair)

    def _later(self, seconds: float, call: Callable[[], None]) -> None:
        """Run `call` after `seconds`, unless the fault phase has ended by then."""
        self._world.schedule(seconds, "nemesis", lambda: None if self._stopped else call())

    # Recovery phase

    def start_recovery(self) -> None:
        """Stop injecting faults, heal all of them, and schedule the recovery checks."""
        self._stopped = True
        world = self._world
        world.trace.add(world.now, "recovery")
        self._heal(list(self._cuts))
        self._driver.reset()
        for machine in world.machines.values():
            volume = machine.volume
            volume.full = False
            volume.max_sync_seconds = 0.0
            volume.syncs_until_error = 0
            machine.arm_crash(CrashTrigger())
            machine.pending_crashes.clear()
            machine.faults_stopped = True
            machine.resume()

        for link in world.network.links.values():
            link.extra_delay = 0.0
        world.network.faults_stopped = True
        if world.lease_world:
            world.lease_world.clear_faults()
        if self._plan.changes_members:  # The remaining voters may not tolerate a partition.
            return

        commit_index = world.checker.highest_committed
        self._world.schedule(
            _ELECTION_TIMEOUTS * self._plan.timing.election_max, "nemesis", lambda: self._expect_leader(commit_index)
        )

    def _expect_leader(self, commit_index: int) -> None:
        leader = current_leader(self._world)
        if leader is None or self._world.checker.highest_committed <= commit_index:
            raise InvariantViolation(
                "a leader is elected after faults end", f"nothing was committed after index {commit_index}"
            )

        followers = [machine for machine in self._world.machines.values() if machine is not leader]
        # A slow restart can outlast the faults. Cutting off another follower would then take away two members.
        links = self._world.network.links
        returning = [
            follower
            for follower in followers
            if not (links[leader.name, follower.name].connected and links[follower.name, leader.name].connected)
        ]
        isolated = self._rng.choice(returning or followers)
        pairs = self._rng.choice(
            (
                [*self._links_from(isolated.name), *self._links_to(isolated.name)],
                self._links_to(isolated.name),
                self._links_from(isolated.name),
            )
        )
        expected = self._leader_state(leader)
        self._world.trace.add(self._world.now, "cut follower", isolated.name, len(pairs))
        self._cut(pairs, _PARTITION_TIMEOUTS * self._plan.timing.election_max)
        self._world.schedule(
            _STABILITY_TIMEOUTS * self._plan.timing.election_max, "nemesis", lambda: self._expect_same_leader(expected)
        )

    def _expect_same_leader(self, expected: tuple[str, int, int]) -> None:
        name, term, commit_index = expected
        leader = current_leader(self._world)
        if leader is None or self._leader_state(leader)[:2] != (name, term):
            actual = self._leader_state(leader) if leader else None
            detail = f"{name} was leader in term {term}, but (leader, term, commit index) is now {actual}"
            raise InvariantViolation("one member cannot disrupt the others", detail)
        if self._world.checker.highest_committed <= commit_index:
            raise InvariantViolation(
                "one member cannot disrupt the others", f"nothing was committed after index {commit_index}"
            )

    def _leader_state(self, machine: Machine) -> tuple[str, int, int]:
        return machine.name, machine.status.term, self._world.checker.highest_committed


_FAULTS: dict[str, Callable[[Nemesis, Machine], None]] = {
    "kill": Nemesis._kill,
    "power_loss": Nemesis._power_loss,
    "power_loss_at_sync": Nemesis._power_loss_at_sync,
    "mass_power_loss": Nemesis._mass_power_loss,
    "isolate": Nemesis._isolate,
    "block_inbound": Nemesis._block_inbound,
    "block_outbound": Nemesis._block_outbound,
    "partition": Nemesis._partition,
    "cut_link": Nemesis._cut_link,
    "cut_from_etcd": Nemesis._cut_from_etcd,
    "cut_from_peers": Nemesis._cut_from_peers,
    "pause": Nemesis._pause,
    "slow_link": Nemesis._slow_link,
    "slow_disk": Nemesis._slow_disk,
    "full_disk": Nemesis._full_disk,
    "sync_error": Nemesis._sync_error,
    "transfer_leader": Nemesis._transfer_leader,
    "transfer_and_block": Nemesis._transfer_and_block,
    "kill_at_sync": Nemesis._kill_at_sync,
    "minority_leader": Nemesis._minority_leader,
    "unreplicated_writes": Nemesis._unreplicated_writes,
    "crash_loop": Nemesis._crash_loop,
    "power_loss_at_overwrite": Nemesis._power_loss_at_overwrite,
}
