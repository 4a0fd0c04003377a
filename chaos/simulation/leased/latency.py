"""The lease scenarios that check how long reads and writes take. They run on a network without random faults."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Generator

from chaos.simulation.checker import InvariantViolation
from chaos.simulation.leased.client import HOT_KEY
from chaos.simulation.leased.driver import NEW_GRANTOR_WAIT_SECONDS, LeaseScenarioDriver, ScenarioSteps
from chaos.simulation.machine import Machine
from chaos.simulation.scenario_steps import term
from consensus.leases import LEASE_SECONDS
from consensus.leases.renewals import REQUEST_INTERVAL_SECONDS
from consensus.leases.slow_members import LATENCY_BUDGET_SECONDS

_DETECTION_SECONDS = LEASE_SECONDS + 1.0  # A slow node may delay writes for this long.
# The last lease, its drift margin, and the time to detect that the node is slow.
_MAX_BLOCKED_SECONDS = LEASE_SECONDS + 2.5
_SLACK_SECONDS = 0.05


def hot_tag(lease_driver: LeaseScenarioDriver) -> ScenarioSteps:
    """Change one tag constantly, and check that each read of it returns within three round trips (rule 2)."""
    leaseholders = yield from wait_for_quiet_cluster(lease_driver)
    if leaseholders is None:
        return
    leader, holders = leaseholders
    round_trip = _round_trip(lease_driver)
    for _ in range(60):
        lease_driver.client.write_on(leader.name)
        reader = lease_driver.rng.choice([leader, *holders])
        if lease_driver.has_lease(reader):
            done = expect_within(lease_driver, 3 * round_trip, "a hot tag is read within three round trips", leader)
            lease_driver.client.read_on([reader.name], HOT_KEY, done)
        yield max(0.01, round_trip / 4)
    yield 3 * round_trip + 2 * _SLACK_SECONDS


def slow_node(lease_driver: LeaseScenarioDriver) -> ScenarioSteps:
    """Make a node apply entries slowly for a long time, and check that it delays the others only briefly (rule 8)."""
    leaseholders = yield from wait_for_quiet_cluster(lease_driver)
    if leaseholders is None:
        return

    world = lease_driver.driver.world
    leader, (slow, *_) = leaseholders
    initial_term = term(leader)
    started_at = world.now
    round_trip = _round_trip(lease_driver)
    lease_driver.slow_apply(slow, lease_driver.rng.choice((0.7, 1.5, 30.0)))
    commits: deque[tuple[float, int]] = deque()
    was_suspended = False
    while world.now < started_at + 12.0:
        grantor = lease_driver.metadata_server(leader).grantor
        if term(leader) != initial_term or grantor is None:
            return
        while commits and commits[0][0] < world.now - _MAX_BLOCKED_SECONDS:
            _, expected_index = commits.popleft()
            stable = grantor.stable_index(leader.boottime()) or 0
            if stable < expected_index:
                detail = f"{slow.name} keeps the stable index at {stable}, but it should have reached {expected_index}"
                raise InvariantViolation("a slow node does not block the others", detail)
        commits.append((world.now, leader.status.commit))
        is_suspended = _is_suspended(lease_driver, leader, slow)
        was_suspended |= is_suspended
        # A node that is not suspended may lag for as long as that goes undetected.
        seconds = 3 * round_trip + (0.0 if is_suspended else LATENCY_BUDGET_SECONDS + REQUEST_INTERVAL_SECONDS)
        if world.now > started_at + _DETECTION_SECONDS:
            done = expect_within(lease_driver, seconds, "a slow node does not delay writes", leader)
            lease_driver.client.write_on(leader.name, done)
        else:
            lease_driver.client.write_on(leader.name)
        yield 0.4

    if not was_suspended:
        raise InvariantViolation("a slow node is suspended", f"{slow.name} was never suspended")
    slow.applier.batch_seconds = 0.0
    yield 2.0


def stalling_node(lease_driver: LeaseScenarioDriver) -> ScenarioSteps:
    """Pause a holder during a write, and check that it is suspended although it catches up before it reports."""
    leaseholders = yield from wait_for_quiet_cluster(lease_driver)
    if leaseholders is None:
        return

    driver = lease_driver.driver
    leader, (slow, *_) = leaseholders
    initial_term = term(leader)
    round_trip = _round_trip(lease_driver)
    driver.pause(slow)
    lease_driver.client.write_on(leader.name)
    yield 3 * round_trip + 2 * LATENCY_BUDGET_SECONDS + 0.3
    driver.resume(slow)
    yield 1.0
    if term(leader) == initial_term and leader.status.is_leader and not _is_suspended(lease_driver, leader, slow):
        raise InvariantViolation("a slow node is suspended", f"{slow.name} stalled a write, but is not suspended")


def wait_for_quiet_cluster(
    lease_driver: LeaseScenarioDriver,
) -> Generator[float, None, tuple[Machine, list[Machine]] | None]:
    """Turn off the random delays of lease messages and gateways, and wait until their effects have passed."""
    lease_driver.lease_world.lease_network.delay_override = lambda *_: 0.0
    for gateway in lease_driver.lease_world.gateways.values():
        gateway.stalls = (0.0, 0.0)
        gateway.leaves_txns_open = False
    yield from lease_driver.wait_for_holders()
    yield NEW_GRANTOR_WAIT_SECONDS
    return (yield from lease_driver.wait_for_holders())


def expect_within(
    lease_driver: LeaseScenarioDriver, seconds: float, invariant: str, leader: Machine
) -> Callable[[], None]:
    """Return a function that must be called within `seconds`, unless the leader changes or the faults end."""
    world = lease_driver.driver.world
    initial_term = term(leader)
    calls: list[float] = []

    def check() -> None:
        if not calls and term(leader) == initial_term and not world.network.faults_stopped:
            raise InvariantViolation(invariant, f"a request took more than {seconds + _SLACK_SECONDS:.3f} s")

    world.schedule(seconds + _SLACK_SECONDS, "nemesis", check)
    return lambda: calls.append(world.now)


def _is_suspended(lease_driver: LeaseScenarioDriver, leader: Machine, member: Machine) -> bool:
    grantor = lease_driver.metadata_server(leader).grantor
    statuses = grantor.member_statuses(leader.boottime()) if grantor else []
    return any(status.node == member.name and status.suspended_until for status in statuses)


def _round_trip(lease_driver: LeaseScenarioDriver) -> float:
    plan = lease_driver.driver.world.plan
    return 2 * (plan.delay + plan.jitter)
