"""The lease scenarios with one distant or half-connected region.

They run on three members that are 80 to 220 ms apart, without random faults, and with Raft's adaptive timeouts.
"""

from __future__ import annotations

from collections.abc import Callable

from chaos.simulation.checker import InvariantViolation
from chaos.simulation.leased.driver import LeaseScenarioDriver, ScenarioSteps
from chaos.simulation.leased.latency import expect_within, wait_for_quiet_cluster
from chaos.simulation.machine import Machine
from chaos.simulation.plan import ETCD
from chaos.simulation.scenario_steps import current_leader, term
from consensus.leases.grantor import HAND_OVER_AFTER_SECONDS
from consensus.leases.slow_members import DISTANT_AFTER_SECONDS, MIN_SUSPENSION_SECONDS

_DISTANT_SECONDS = 0.9
_NEAR_WRITE_SECONDS = 0.8  # Three round trips of 220 ms, and the steps of the members.
_WRITE_INTERVAL_SECONDS = 0.25
_HAND_OVER_SECONDS = HAND_OVER_AFTER_SECONDS + 5.0


def distant_follower(lease_driver: LeaseScenarioDriver) -> ScenarioSteps:
    """Move a follower 350 ms away, then 900 ms away, and back. Only at 900 ms is it without a lease."""
    leaseholders = yield from wait_for_quiet_cluster(lease_driver)
    if leaseholders is None:
        return

    driver = lease_driver.driver
    leader, (far, *_) = leaseholders
    driver.move_away(far, 0.35)
    for _ in range(100):
        lease_driver.client.write_on(leader.name)
        yield 0.05
        if not lease_driver.has_lease(far):
            raise InvariantViolation("a member within the budget keeps its lease", f"{far.name} has lost it")

    driver.move_away(far, _DISTANT_SECONDS)
    yield from lease_driver.read_on([leader, far], DISTANT_AFTER_SECONDS + 3.0)
    yield from _expect_steady_writes(lease_driver, leader, 1.5 * MIN_SUSPENSION_SECONDS)
    driver.reset()
    yield from _expect(lease_driver, lambda: lease_driver.has_lease(far), 3.0, "a member that returns gets a lease")


def distant_leader(lease_driver: LeaseScenarioDriver) -> ScenarioSteps:
    """Move the leader 900 ms away. It hands over once, to the only voter that is fit to lead."""
    leaseholders = yield from wait_for_quiet_cluster(lease_driver)
    if leaseholders is None:
        return

    driver = lease_driver.driver
    old, _ = leaseholders
    new, drained = driver.others(old)
    lease_driver.metadata_server(drained).set_fit_to_lead(is_fit=False)
    driver.move_away(old, _DISTANT_SECONDS)
    yield from _expect(lease_driver, lambda: new.status.is_leader, _HAND_OVER_SECONDS, "a distant leader hands over")
    lease_driver.metadata_server(drained).set_fit_to_lead(is_fit=True)
    yield from lease_driver.read_on([new, old], DISTANT_AFTER_SECONDS + 4.0)
    yield from _expect_steady_writes(lease_driver, new, _HAND_OVER_SECONDS)


def one_way_cut(lease_driver: LeaseScenarioDriver) -> ScenarioSteps:
    """Cut one direction of a link of the leader. The voter that reaches both ends takes over, and keeps leading."""
    leaseholders = yield from wait_for_quiet_cluster(lease_driver)
    if leaseholders is None:
        return

    driver = lease_driver.driver
    old, _ = leaseholders
    new, victim = driver.others(old)
    sender, receiver = lease_driver.rng.sample([old, victim], 2)
    driver.cut([sender], [receiver])
    invariant = "a half-connected leader hands over"
    yield from _expect(lease_driver, lambda: new.status.is_leader, _HAND_OVER_SECONDS, invariant)
    yield from lease_driver.read_on([new, victim], 5.0)
    yield from _expect_steady_writes(lease_driver, victim, _HAND_OVER_SECONDS)


def chosen_leader(lease_driver: LeaseScenarioDriver) -> ScenarioSteps:
    """Give the leadership to the member that is furthest from a quorum, as an operator may. It keeps leading."""
    leaseholders = yield from wait_for_quiet_cluster(lease_driver)
    if leaseholders is None:
        return

    leader, _ = leaseholders
    *_, chosen = lease_driver.driver.world.machines.values()
    while leader is not chosen and leader.status.is_leader:
        leader.transfer_leadership(chosen.name)
        yield 0.3
    yield 5.0
    yield from _expect_steady_writes(lease_driver, chosen, _HAND_OVER_SECONDS)


def election_with_distant_voter(lease_driver: LeaseScenarioDriver) -> ScenarioSteps:
    """Cut off the leader while one voter, which may be the leader, is 900 ms away. Writes resume in time."""
    leaseholders = yield from wait_for_quiet_cluster(lease_driver)
    if leaseholders is None:
        return

    driver = lease_driver.driver
    old, _ = leaseholders
    survivors = driver.others(old)
    far = lease_driver.rng.choice([old, survivors[0]])
    driver.move_away(far, _DISTANT_SECONDS)
    yield 3.0
    driver.partition([old], survivors)
    old_term = term(old)

    def has_resumed() -> bool:
        new = current_leader(driver.world)
        proof = new.leader_proof if new else None
        return bool(new and proof and proof.term > old_term and lease_driver.stable(new) >= proof.term_start_index)

    near_seconds = 7.0 if driver.world.plan.engine == ETCD else 6.0
    seconds = near_seconds if far is old else 15.0
    yield from _expect(lease_driver, has_resumed, seconds, "the nearest quorum that responds elects a leader in time")
    new_term = max(map(term, survivors))
    yield from lease_driver.read_on(survivors, 8.0)
    if max(map(term, survivors)) != new_term:
        raise InvariantViolation("the leadership does not flap", f"the leader of term {new_term} was replaced")


def _expect(
    lease_driver: LeaseScenarioDriver, condition: Callable[[], bool], seconds: float, invariant: str
) -> ScenarioSteps:
    if not (yield from lease_driver.driver.wait_until(condition, seconds)):
        raise InvariantViolation(invariant, f"that did not happen within {seconds:g} s")


def _expect_steady_writes(lease_driver: LeaseScenarioDriver, writer: Machine, seconds: float) -> ScenarioSteps:
    """Write through a member for `seconds`. No write may wait for a distant member, and the term may not change."""
    initial_term = term(writer)
    for _ in range(round(seconds / _WRITE_INTERVAL_SECONDS)):
        done = expect_within(lease_driver, _NEAR_WRITE_SECONDS, "a bad region does not delay writes", writer)
        lease_driver.client.write_on(writer.name, done)
        yield _WRITE_INTERVAL_SECONDS
        if term(writer) != initial_term:
            raise InvariantViolation("the leadership does not flap", f"the leader of term {initial_term} was replaced")
    yield _NEAR_WRITE_SECONDS


_ALL = (distant_follower, distant_leader, one_way_cut, chosen_leader, election_with_distant_voter)
WAN_SCENARIOS = {scenario.__name__: scenario for scenario in _ALL}
