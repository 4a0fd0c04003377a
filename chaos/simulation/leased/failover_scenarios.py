"""Scripted failures of a Raft leader. Each targets a guard of the wait that counts from the voters' silence (rule 7).

When a leader fails, all voters normally fall silent at once, so that any one report would do. Most of these scenarios
therefore cut off a minority of the voters well before the failure. That minority then elects a leader together with a
single *witness*, which is the only one among them that took part in the old leader's last confirmations.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from typing import NamedTuple

from msgspec.structs import replace

from chaos.simulation.leased.driver import NEW_GRANTOR_WAIT_SECONDS, LeaseScenarioDriver, ScenarioSteps
from chaos.simulation.machine import Machine
from chaos.simulation.scenario_steps import current_leader
from consensus.leases import LEASE_SECONDS
from consensus.model.members import EtcdTarget
from consensus.raft.election import MEMBERSHIP_SETTLE_SECONDS
from consensus.raft.node import RaftNode
from consensus.transport.port import Message

_ETCD_TARGET = EtcdTarget("simulated", ("http://etcd:2379",), "/meridian", hold=True)


class _Split(NamedTuple):
    """A leader, a voter that still follows it, and the voters that have been cut off from both for a long time."""

    leader: Machine
    witness: Machine
    silent: list[Machine]


def failed_leader(lease_driver: LeaseScenarioDriver) -> ScenarioSteps:
    """Kill or isolate the leader while its gateway holds a lease."""
    leaseholders = yield from lease_driver.wait_for_holders()
    if leaseholders is None:
        return

    driver = lease_driver.driver
    leader, _ = leaseholders
    if lease_driver.rng.random() < 0.3:
        driver.world.crash(leader.name, power_lost=False, restart_seconds=NEW_GRANTOR_WAIT_SECONDS)
    yield from _elect_among(lease_driver, driver.others(leader), old_holder=leader)


def silent_voters(lease_driver: LeaseScenarioDriver) -> ScenarioSteps:
    """Make the witness win, because it has the newer log. Only its own vote shows the recent confirmations."""
    if split := (yield from _cut_off_minority(lease_driver, keeps_writing=True)):
        yield from _elect_among(lease_driver, [split.witness, *split.silent], old_holder=split.leader)


def silent_candidate(lease_driver: LeaseScenarioDriver) -> ScenarioSteps:
    """Let a silent voter win, so that only the vote of the witness shows the recent confirmations."""
    if split := (yield from _cut_off_minority(lease_driver)):
        yield from _elect_among(lease_driver, [split.witness, *split.silent], old_holder=split.leader)


def late_vote_request(lease_driver: LeaseScenarioDriver) -> ScenarioSteps:
    """Pause the witness after its pre-vote, so that it votes long after the election has started."""
    split = yield from _cut_off_minority(lease_driver)
    if split is None:
        return

    driver = lease_driver.driver
    witness = split.witness

    def pause_after_pre_vote(sender: str, _: str, message: Message) -> bool:
        if sender == witness.name and message["type"] == "pre_vote_granted":
            witness.paused_until = driver.world.now + lease_driver.rng.uniform(0.6, 1.0)
        return False

    driver.set_drop_filter(pause_after_pre_vote)
    yield from _elect_among(lease_driver, [witness, *split.silent], old_holder=split.leader)


def restarted_witness(lease_driver: LeaseScenarioDriver) -> ScenarioSteps:
    """Restart the witness when the leader fails, so that it forgets its last contact."""
    if split := (yield from _cut_off_minority(lease_driver)):
        lease_driver.driver.world.crash(split.witness.name, power_lost=False, restart_seconds=0.02)
        yield from _elect_among(lease_driver, [split.witness, *split.silent], old_holder=split.leader)


def leader_as_witness(lease_driver: LeaseScenarioDriver) -> ScenarioSteps:
    """Isolate the leader until it steps down. It then joins the silent voters, while its follower holds a lease."""
    split = yield from _cut_off_minority(lease_driver)
    if split is None:
        return

    driver = lease_driver.driver
    leader, follower, silent = split
    driver.partition([leader], silent, driver.others(leader, *silent))
    yield from driver.wait_until(lambda: not leader.status.is_leader, driver.timing.election_max)
    yield from _elect_among(lease_driver, [leader, *silent], old_holder=follower)


def witness_without_report(lease_driver: LeaseScenarioDriver) -> ScenarioSteps:
    """Make the witness vote without reporting its silence."""
    if split := (yield from _cut_off_minority(lease_driver)):
        split.witness.reports_silence = False
        yield from _elect_among(lease_driver, [split.witness, *split.silent], old_holder=split.leader)


def failover_after_membership_change(lease_driver: LeaseScenarioDriver) -> ScenarioSteps:
    """Isolate the leader just after the next membership change has been committed."""
    driver = lease_driver.driver
    members = driver.world.checker.members
    changes = members.changes
    yield from driver.wait_until(lambda: members.changes > changes, 2 * LEASE_SECONDS)
    if leader := current_leader(driver.world):
        yield from _elect_among(lease_driver, driver.others(leader), old_holder=leader)


def failover_in_migration(lease_driver: LeaseScenarioDriver) -> ScenarioSteps:
    """Start a migration to etcd that holds before the cut-over, and make the leader fail some time later."""
    leaseholders = yield from lease_driver.wait_for_holders()
    if leaseholders is None:
        return

    leader, _ = leaseholders
    leader.enqueue(_start_migration)
    yield MEMBERSHIP_SETTLE_SECONDS
    yield from failed_leader(lease_driver)


def _start_migration(node: RaftNode) -> None:
    membership = node.core.membership
    if membership and membership.etcd is None:
        node.propose(replace(membership, version=membership.version + 1, etcd=_ETCD_TARGET), lambda _: None)


def _cut_off_minority(
    lease_driver: LeaseScenarioDriver, *, keeps_writing: bool = False
) -> Generator[float, None, _Split | None]:
    """Cut off as many voters as the leader can spare, for longer than a new grantor waits.

    Unless `keeps_writing` is set, the clients stop first, so that these voters keep a log with which they can win.
    Return None if the cluster does not get into that state.
    """
    leaseholders = yield from lease_driver.wait_for_holders()
    if leaseholders is None:
        return None

    driver = lease_driver.driver
    leader, _ = leaseholders
    if not keeps_writing:
        lease_driver.lease_world.set_clients_stopped(stopped=True)
        yield driver.timing.election_min

    voters = [machine for machine in driver.others(leader) if machine.member and machine.member.core.is_voter]
    if len(voters) < 2:
        return None

    silent = voters[: len(voters) // 2]
    driver.partition(silent, driver.others(*silent))
    yield NEW_GRANTOR_WAIT_SECONDS
    return _Split(leader, voters[-1], silent) if current_leader(driver.world) is leader else None


def _elect_among(lease_driver: LeaseScenarioDriver, electorate: list[Machine], *, old_holder: Machine) -> ScenarioSteps:
    """Partition `electorate` from the other members, and read on both sides until the old leases have ended."""
    driver = lease_driver.driver
    driver.partition(driver.others(*electorate), electorate)
    yield from driver.wait_until(lambda: current_leader(driver.world) in electorate, LEASE_SECONDS)
    lease_driver.lease_world.set_clients_stopped(stopped=False)
    lease_driver.client.write_on(electorate[0].name)
    yield from lease_driver.read_on([electorate[0], old_holder], LEASE_SECONDS)


_ALL: tuple[Callable[[LeaseScenarioDriver], ScenarioSteps], ...] = (
    failed_leader,
    silent_voters,
    silent_candidate,
    late_vote_request,
    restarted_witness,
    leader_as_witness,
    witness_without_report,
    failover_after_membership_change,
    failover_in_migration,
)
FAILOVER_SCENARIOS = {scenario.__name__: scenario for scenario in _ALL}
