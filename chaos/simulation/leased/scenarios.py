"""Scripted fault sequences for leases that random faults would rarely produce. Each targets a lease rule.

A scenario controls the network, the processes, and how fast members apply entries. It also directs client reads to the
nodes on which a wrong result would appear. `chaos.simulation.scenarios` has the scenarios for Raft itself.
"""

from __future__ import annotations

from collections.abc import Callable

from chaos.simulation.etcd import EtcdMachine
from chaos.simulation.leased.client import HOT_KEY
from chaos.simulation.leased.driver import NEW_GRANTOR_WAIT_SECONDS, LeaseScenarioDriver, ScenarioSteps
from chaos.simulation.leased.latency import hot_tag, slow_node, stalling_node
from chaos.simulation.machine import Machine
from chaos.simulation.scenario_steps import request_read_index
from consensus.leases import LEASE_SECONDS
from consensus.leases.messages import LeaseRequest, decode


def paused_leader(lease_driver: LeaseScenarioDriver) -> ScenarioSteps:
    """Pause a leader until it is replaced, then resume it so that it handles the lease requests in its queue."""
    leaseholders = yield from lease_driver.wait_for_holders()
    if leaseholders is None:
        return

    driver = lease_driver.driver
    old, holders = leaseholders
    allies = holders[: (len(driver.others()) - 1) // 2 - 1]
    others = [machine for machine in driver.others(old) if machine not in allies]
    driver.partition([old, *allies], others)
    driver.pause(old)
    if (yield from lease_driver.wait_for_successor(old, others)) is None:
        return

    yield from lease_driver.read_on(others[:1], 1.0)
    request_read_index(driver.world, old)
    driver.resume(old)
    yield from lease_driver.read_on([lease_driver.rng.choice([old, *allies])], LEASE_SECONDS / 2)


def partitioned_leader(lease_driver: LeaseScenarioDriver) -> ScenarioSteps:
    """Partition the leader, alone or with a holder, so that the others continue while its leases are still valid."""
    leaseholders = yield from lease_driver.wait_for_holders()
    if leaseholders is None:
        return
    driver = lease_driver.driver
    old, holders = leaseholders
    allies = holders[: (len(driver.others()) - 1) // 2 - 1]
    others = [machine for machine in driver.others(old) if machine not in allies]
    driver.partition([old, *allies], others)
    if isinstance(others[0], EtcdMachine) and lease_driver.rng.random() < 0.7:
        others[0].take_over()
    yield from lease_driver.read_on(
        [lease_driver.rng.choice(others), lease_driver.rng.choice([old, *allies])], 2 * LEASE_SECONDS
    )


def deposed_leader(lease_driver: LeaseScenarioDriver) -> ScenarioSteps:
    """Transfer leadership and block messages from the new leader to the old one.

    The old leader only learns that the other members no longer follow it.
    """
    leaseholders = yield from lease_driver.wait_for_holders()
    if leaseholders is None:
        return
    driver = lease_driver.driver
    old, _ = leaseholders
    new, *_ = driver.others(old)
    driver.cut([new], [old])
    old.transfer_leadership(new.name)
    yield from lease_driver.read_on([lease_driver.rng.choice(driver.others(old)), old], 2 * NEW_GRANTOR_WAIT_SECONDS)


def slow_holder(lease_driver: LeaseScenarioDriver) -> ScenarioSteps:
    """Make a holder apply entries slowly, while clients read on another node and then on that holder."""
    leaseholders = yield from lease_driver.wait_for_holders()
    if leaseholders is None:
        return
    _, (slow, *_) = leaseholders
    lease_driver.slow_apply(slow, lease_driver.rng.choice((0.1, 0.3, 0.6, 1.5)))
    yield from lease_driver.read_on([lease_driver.rng.choice(lease_driver.driver.others(slow)), slow], 2.0)
    slow.applier.batch_seconds = 0.0
    yield 1.0


def slow_during_leader_change(lease_driver: LeaseScenarioDriver) -> ScenarioSteps:
    """Change the leader while a holder is behind, so that the holder gets no new lease."""
    leaseholders = yield from lease_driver.wait_for_holders()
    if leaseholders is None:
        return
    leader, (slow, *_) = leaseholders
    lease_driver.stop_applying(slow)
    yield 0.4 * lease_driver.rng.random()
    leader.transfer_leadership(None)
    yield from lease_driver.read_on(
        [lease_driver.rng.choice(lease_driver.driver.others(slow)), slow], LEASE_SECONDS + 1.0
    )
    slow.applier.batch_seconds = 0.0


def late_lease(lease_driver: LeaseScenarioDriver) -> ScenarioSteps:
    """Give a node a lease between the transaction of a read and its second check of the lease status."""
    leaseholders = yield from lease_driver.wait_for_holders()
    if leaseholders is None:
        return

    leader, (late, *_) = leaseholders
    server = lease_driver.metadata_server(late)
    gateway = lease_driver.lease_world.gateways[late.name]
    server.drain()
    yield from lease_driver.driver.wait_until(lambda: not lease_driver.has_lease(late), LEASE_SECONDS)
    lease_driver.stop_applying(late)
    initial_index = lease_driver.stable(leader)
    yield from lease_driver.driver.wait_until(lambda: lease_driver.stable(leader) > initial_index, LEASE_SECONDS)
    gateway.stalls = (0.0, lease_driver.rng.uniform(0.5, 2.0))
    yield from lease_driver.read_on([leader, late], 0.3)
    late.applier.batch_seconds = 0.0
    server.end_drain()
    yield from lease_driver.read_on([leader, late], 0.5)
    yield LEASE_SECONDS / 2
    gateway.stalls = None


def lagging_requester(lease_driver: LeaseScenarioDriver) -> ScenarioSteps:
    """Make a node request a lease just after it has fallen behind the stable index.

    That stable index may be known only to another node, whose reports to the grantor are delayed.
    """
    leaseholders = yield from lease_driver.wait_for_holders()
    if leaseholders is None:
        return

    leader, (late, *others) = leaseholders
    first = lease_driver.rng.choice([leader, *others[:1]])
    server = lease_driver.metadata_server(late)
    server.drain()
    yield from lease_driver.driver.wait_until(lambda: not lease_driver.has_lease(late), LEASE_SECONDS)
    yield 0.3
    lease_driver.stop_applying(late)
    lease_driver.lease_world.lease_network.delay_override = lambda sender, _, message: (
        0.5 if _is_lease_request_from(first, sender, message) else 0.0
    )
    for _ in range(3):
        lease_driver.client.propose()

    yield from lease_driver.driver.wait_until(lambda: lease_driver.stable(first) > late.replica.applied, 1.0)
    server.end_drain()
    yield from lease_driver.read_on([first, late], 1.5)
    late.applier.batch_seconds = 0.0
    lease_driver.lease_world.lease_network.delay_override = None
    yield 1.0


def late_grant(lease_driver: LeaseScenarioDriver) -> ScenarioSteps:
    """Delay a grant to a node that then stops applying entries and can no longer send messages."""
    leaseholders = yield from lease_driver.wait_for_holders()
    if leaseholders is None:
        return
    leader, (late, *_) = leaseholders
    seconds = lease_driver.rng.uniform(0.5, 0.9) * LEASE_SECONDS
    lease_driver.lease_world.lease_network.delay_override = lambda _, receiver, __: (
        seconds if receiver == late.name else 0.0
    )
    yield LEASE_SECONDS / 4 + 0.5 * lease_driver.rng.random()
    lease_driver.stop_applying(late)
    lease_driver.driver.cut([late], lease_driver.driver.others(late))
    yield from lease_driver.read_on([leader, late], 2 * LEASE_SECONDS)
    late.applier.batch_seconds = 0.0


def restarted_holder(lease_driver: LeaseScenarioDriver) -> ScenarioSteps:
    """Cut a holder's power so that it loses entries that it reported as applied.

    Meanwhile, another holder keeps the stable index from advancing.
    """
    leaseholders = yield from lease_driver.wait_for_holders()
    if leaseholders is None or len(leaseholders[1]) < 2:
        return

    driver = lease_driver.driver
    leader, (victim, slow, *_) = leaseholders
    yield from driver.wait_until(lambda: victim.replica.applied == lease_driver.stable(leader), 2.0)
    victim.replica.checkpoint()
    initial_index = victim.replica.applied
    lease_driver.stop_applying(slow)
    for _ in range(4):
        lease_driver.client.propose()

    yield from driver.wait_until(lambda: victim.replica.applied > initial_index + 1, 1.0)
    yield 0.1 * lease_driver.rng.random()
    driver.world.crash(victim.name, power_lost=True, restart_seconds=0.02)
    lease_driver.stop_applying(victim)
    yield from lease_driver.read_on([leader, victim], 2.5)
    victim.applier.batch_seconds = slow.applier.batch_seconds = 0.0
    yield 1.0


def removed_holder(lease_driver: LeaseScenarioDriver) -> ScenarioSteps:
    """Remove a holder from the roster twice, the second time while it is partitioned.

    After the first removal, the holder is added again, at once or later. After the second, the leader changes before
    the holder's lease has expired.
    """
    leaseholders = yield from lease_driver.wait_for_holders()
    if leaseholders is None:
        return

    leader, (victim, *_) = leaseholders
    kept_out = lease_driver.lease_world.lease_network.kept_out_of_roster
    if lease_driver.rng.random() < 0.5:
        kept_out.add(victim.name)

    lease_driver.metadata_server(leader).remove_from_roster(victim.name)
    yield 1.5 * LEASE_SECONDS if kept_out else 0.0
    kept_out.clear()
    yield 2.0
    leaseholders = yield from lease_driver.wait_for_holders()
    if leaseholders is None or victim not in leaseholders[1]:
        return

    driver = lease_driver.driver
    leader, _ = leaseholders
    others = driver.others(victim)
    driver.partition([victim], others)
    lease_driver.metadata_server(leader).remove_from_roster(victim.name)
    yield from driver.wait_until(lambda: not any(lease_driver.is_in_roster(machine, victim) for machine in others), 1.0)
    leader.transfer_leadership(None)
    for _ in range(3):
        lease_driver.client.propose()
    yield from lease_driver.read_on([lease_driver.rng.choice(others), victim], LEASE_SECONDS)
    yield 1.0


def partitioned_restart(lease_driver: LeaseScenarioDriver) -> ScenarioSteps:
    """Crash a partitioned node, usually by a power loss, and keep reading from the state that survives."""
    leaseholders = yield from lease_driver.wait_for_holders()
    if leaseholders is None:
        return

    driver = lease_driver.driver
    leader, (victim, *_) = leaseholders
    driver.cut([victim], driver.others(victim))
    if lease_driver.rng.random() < 0.5:
        victim.replica.checkpoint()

    lease_driver.client.write_on(leader.name)
    yield 0.5 * lease_driver.rng.random()
    driver.partition([victim], driver.others(victim))
    # In half of the cases, the crash comes at about the time of the first stale read.
    earliest, latest = lease_driver.rng.choice(((0.0, 2.0), (0.8, 1.1)))
    yield from lease_driver.read_on([victim], LEASE_SECONDS * lease_driver.rng.uniform(earliest, latest))
    driver.world.crash(victim.name, power_lost=bool(lease_driver.rng.random() < 0.8))
    yield from lease_driver.read_on([victim], 2 * LEASE_SECONDS)


def lost_lease_requests(lease_driver: LeaseScenarioDriver) -> ScenarioSteps:
    """Drop a holder's lease requests and stop it from applying entries.

    Its lease must expire before the other members continue without it.
    """
    leaseholders = yield from lease_driver.wait_for_holders()
    if leaseholders is None:
        return
    leader, holders = leaseholders
    victim = min(holders, key=lambda machine: machine.clock_rate)
    lease_driver.lease_world.lease_network.delay_override = lambda sender, _, message: (
        None if _is_lease_request_from(victim, sender, message) else 0.0
    )
    lease_driver.stop_applying(victim)
    yield from lease_driver.read_on([leader, victim], LEASE_SECONDS + 1.5)
    victim.applier.batch_seconds = 0.0
    lease_driver.lease_world.lease_network.delay_override = None
    yield 1.0


def suspended_machine(lease_driver: LeaseScenarioDriver) -> ScenarioSteps:
    """Suspend a machine for longer than its lease, and resume its gateway before its metadata server."""
    leaseholders = yield from lease_driver.wait_for_holders()
    if leaseholders is None:
        return
    leader, (victim, *_) = leaseholders
    lease_driver.driver.pause(victim)
    lease_driver.lease_world.suspend(victim, 1.5 * LEASE_SECONDS)
    yield 1.5 * LEASE_SECONDS
    yield from lease_driver.read_on([leader, victim], 1.0)


def grant_to_earlier_process(lease_driver: LeaseScenarioDriver) -> ScenarioSteps:
    """Restart a node twice, so that the grants for one process reach the next, which has lost entries."""
    leaseholders = yield from lease_driver.wait_for_holders()
    if leaseholders is None:
        return
    leader, (victim, *_) = leaseholders
    world = lease_driver.driver.world
    network = lease_driver.lease_world.lease_network
    world.crash(victim.name, power_lost=False, restart_seconds=0.02)
    network.delay_override = lambda _, receiver, __: 2.0 if receiver == victim.name else 0.0
    yield from lease_driver.read_on([leader], 1.2)
    world.crash(victim.name, power_lost=True, restart_seconds=0.02)
    lease_driver.stop_applying(victim)
    yield from lease_driver.read_on([leader, victim], LEASE_SECONDS)


def slow_restart(lease_driver: LeaseScenarioDriver) -> ScenarioSteps:
    """Restart a holder late, with or without a power loss, and keep it from applying the entries that it missed."""
    leaseholders = yield from lease_driver.wait_for_holders()
    if leaseholders is None:
        return
    leader, (victim, *_) = leaseholders
    power_lost = lease_driver.rng.random() < 0.5
    seconds = 1.5 * LEASE_SECONDS if power_lost else 1.0
    victim.replica.checkpoint()
    lease_driver.driver.world.crash(victim.name, power_lost=power_lost, restart_seconds=seconds)
    lease_driver.stop_applying(victim)
    lease_driver.client.write_on(leader.name)
    yield from lease_driver.read_on([leader, victim], seconds + 2.0)


def stalled_leadership(lease_driver: LeaseScenarioDriver) -> ScenarioSteps:
    """Move leadership without the knowledge of the old leader's lease service, which still sees every new entry.

    The leases of the old term expire, and the new leader then falls behind the old one.
    """
    leaseholders = yield from lease_driver.wait_for_holders()
    if leaseholders is None:
        return
    old, (new, *_) = leaseholders
    lease_driver.metadata_server(old).leadership_stalled = True
    old.transfer_leadership(new.name)
    yield NEW_GRANTOR_WAIT_SECONDS + 0.5
    lease_driver.slow_apply(new, 0.45)
    for _ in range(3):
        lease_driver.client.write_on(old.name)
        yield from lease_driver.read_on([old, new], 0.5, HOT_KEY)


def snapshots(lease_driver: LeaseScenarioDriver) -> ScenarioSteps:
    """Delete a tag, and give a node a snapshot with that deletion while another holder has not applied it.

    In half of the cases, the node's gateway still has a transaction on the old database. On Raft, nodes only lag.
    """
    leaseholders = yield from lease_driver.wait_for_holders()
    if leaseholders is None or len(leaseholders[1]) < 2:
        return

    leader, (victim, slow, *_) = leaseholders
    lease_driver.client.write_on(leader.name)
    yield 0.7
    lease_driver.stop_applying(victim)
    if lease_driver.rng.random() < 0.5:
        lease_driver.stop_applying(slow)
    elif victim.is_running:
        lease_driver.lease_world.gateways[victim.name].leave_txn_open(2.0)

    lease_driver.client.write_on(leader.name, delete=True)
    yield 0.25
    if isinstance(victim, EtcdMachine):
        victim.install_snapshot_from(leader)
    victim.applier.batch_seconds = 0.0
    yield from lease_driver.read_on([victim, slow], 0.6, HOT_KEY)


def _is_lease_request_from(victim: Machine, sender: str, message: bytes) -> bool:
    return sender == victim.name and isinstance(decode(message), LeaseRequest)


LeaseScenario = Callable[[LeaseScenarioDriver], ScenarioSteps]
_ALL: tuple[LeaseScenario, ...] = (
    paused_leader,
    partitioned_leader,
    deposed_leader,
    slow_holder,
    slow_node,
    slow_during_leader_change,
    late_lease,
    lagging_requester,
    late_grant,
    restarted_holder,
    removed_holder,
    partitioned_restart,
    lost_lease_requests,
    hot_tag,
    stalling_node,
    suspended_machine,
    grant_to_earlier_process,
    slow_restart,
    stalled_leadership,
    snapshots,
)
LEASE_SCENARIOS = {scenario.__name__: scenario for scenario in _ALL}
