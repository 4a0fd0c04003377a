"""The faults of leases and of etcd, in addition to the network, process and disk faults.

Each fault returns a function that undoes it, which the nemesis calls after a random time.
"""

from __future__ import annotations

from collections.abc import Callable
from random import Random

from chaos.simulation.etcd import EtcdMachine
from chaos.simulation.leased.world import LeaseWorld
from chaos.simulation.machine import Machine
from consensus.leases import LEASE_SECONDS

Undo = Callable[[], None]


LeaseFault = Callable[[LeaseWorld, Machine, Random], Undo]


def drain(target: LeaseWorld, victim: Machine, _: Random) -> Undo:
    """Make the node release its lease."""
    server = target.metadata_servers[victim.name]
    server.drain()
    return server.end_drain


def slow_apply(_: LeaseWorld, victim: Machine, rng: Random) -> Undo:
    """Make the node apply entries too slowly to keep up with the log."""
    applier = victim.applier
    applier.batch_seconds = rng.choice((0.1, 0.4, 1.0, 4.0))
    applier.batch_size = rng.choice((1, 3, 100))
    return lambda: setattr(applier, "batch_seconds", 0.0)


def drop_lease_messages(target: LeaseWorld, victim: Machine, rng: Random) -> Undo:
    """Drop the lease messages from or to the node. The messages of the log are not affected."""
    blocked = target.lease_network.blocked
    name = victim.name
    peers = victim.peers if rng.random() < 0.5 else [rng.choice(victim.peers)]
    pairs = rng.choice(([(name, peer) for peer in peers], [(peer, name) for peer in peers]))
    blocked.update(pairs)
    return lambda: blocked.difference_update(pairs)


def delay_lease_messages(target: LeaseWorld, _: Machine, rng: Random) -> Undo:
    """Delay all lease messages by a random time, which also reorders them."""
    max_delay = rng.choice((0.3, 1.5, LEASE_SECONDS))
    target.lease_network.delay_override = lambda *_: max_delay * rng.random()
    return lambda: setattr(target.lease_network, "delay_override", None)


def stall_gateway(target: LeaseWorld, victim: Machine, rng: Random) -> Undo:
    """Pause the node's gateway in the middle of each read."""
    gateway = target.gateways[victim.name]
    stall_seconds = LEASE_SECONDS * rng.uniform(0.3, 1.4)
    gateway.stalls = rng.choice(
        ((stall_seconds, 0.0003), (0.0003, stall_seconds), (stall_seconds / 2, stall_seconds / 2))
    )
    return lambda: setattr(gateway, "stalls", None)


def remove_from_roster(target: LeaseWorld, victim: Machine, rng: Random) -> Undo:
    """Remove the node from the roster of lease holders. It is added again when it next requests a lease."""
    target.metadata_servers[rng.choice(victim.peers)].remove_from_roster(victim.name)
    return lambda: None


def suspend(target: LeaseWorld, victim: Machine, rng: Random) -> Undo:
    """Suspend the whole machine."""
    target.suspend(victim, rng.uniform(0.1, 5.0))
    return lambda: None


def stall_leadership(target: LeaseWorld, victim: Machine, _: Random) -> Undo:
    """Hide all changes of leadership from the node's lease service. The node still applies entries."""
    return _set_flag(target.metadata_servers[victim.name], "leadership_stalled")


def stall_watch(_: LeaseWorld, victim: Machine, __: Random) -> Undo:
    """Stall the node's watch. Its requests still reach etcd."""
    return _set_flag(victim, "watch_stalled")


def freeze_etcd(_: LeaseWorld, victim: Machine, __: Random) -> Undo:
    """Freeze the whole etcd cluster."""
    assert isinstance(victim, EtcdMachine)
    return _set_flag(victim.store, "frozen")


def take_over(_: LeaseWorld, victim: Machine, __: Random) -> Undo:
    """Make the node take over leadership, without the knowledge of the current leader."""
    assert isinstance(victim, EtcdMachine)
    victim.take_over()
    return lambda: None


def install_snapshot(target: LeaseWorld, victim: Machine, rng: Random) -> Undo:
    """Give the node the state of another node, if that node is further ahead."""
    assert isinstance(victim, EtcdMachine)
    victim.install_snapshot_from(target.metadata_servers[rng.choice(victim.peers)].machine)
    return lambda: None


def _set_flag(target: object, name: str) -> Undo:
    setattr(target, name, True)
    return lambda: setattr(target, name, False)


LEASE_FAULTS: dict[str, LeaseFault] = {
    "drain": drain,
    "slow_apply": slow_apply,
    "drop_lease_messages": drop_lease_messages,
    "delay_lease_messages": delay_lease_messages,
    "stall_gateway": stall_gateway,
    "remove_from_roster": remove_from_roster,
    "suspend": suspend,
    "stall_leadership": stall_leadership,
    "stall_watch": stall_watch,
    "freeze_etcd": freeze_etcd,
    "take_over": take_over,
    "install_snapshot": install_snapshot,
}
