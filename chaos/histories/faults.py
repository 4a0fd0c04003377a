"""The nemesis: faults that can be injected into a real cluster.

A `NemesisFault` is plain data. It is converted to an `Injection`, which includes the healing step, before it starts.

Network faults:

- `partition`, `partition-leader`: drop all traffic to and from a region, or the leader's region.
- `block-outbound`, `block-inbound`: drop all traffic from the region, or to it.
- `cut-link`, `cut-one-way`: drop the traffic between the region and one other, or only the traffic to that other.
- `latency`: add a variable delay to all traffic to and from the region.
- `packet-loss`: drop packets to and from the region. Loopback relays have no packets, so they stall briefly instead.

Process faults:

- `kill`: kill the node with SIGKILL, and start it when the fault ends.
- `restart`: kill the node with SIGKILL, and start it immediately.
- `drain`: stop the node with SIGTERM, and start it when the fault ends.
- `kill-metadata`, `kill-gateway`, `kill-replicator`: kill that process with SIGKILL. The node restarts it.
- `freeze`, `freeze-metadata`, `freeze-gateway`: send SIGSTOP to all of the node's processes or to that one, and SIGCONT
  when the fault ends.

Disk faults:

- `disk-full`: every write on the node fails with ENOSPC.
- `slow-fsync`: every fsync on the node is delayed.

On etcd, the network faults above also affect the region's etcd member. The following faults exist only on etcd. In
those that affect one member, the target LEADER stands for etcd's leader.

- `partition-etcd`: drop the traffic between the region's member and the other members. Nodes still reach all members.
- `cut-from-etcd`: drop the traffic between the node and all members. It still reaches the other nodes.
- `cut-from-nodes`: drop the traffic between the node and the other nodes. It still reaches all members.
- `kill-etcd`, `kill-all-etcd`: kill the member or all members with SIGKILL, and start them when the fault ends.
- `freeze-etcd`, `freeze-all-etcd`: send SIGSTOP to the member or to all members, and SIGCONT when the fault ends.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from random import Random

from chaos.disk.control import LossyMount
from chaos.disk.faults import Fault
from chaos.harness.etcd import EtcdHarnessError
from chaos.harness.node import NodeProcess
from chaos.lab.cluster import Lab, parse_change
from chaos.lab.etcd import LabEtcd, etcd_site
from chaos.lab.topology import Pair

NETWORK_FAULTS = (
    "partition",
    "partition-leader",
    "block-outbound",
    "block-inbound",
    "cut-link",
    "cut-one-way",
    "latency",
    "packet-loss",
)
PROCESS_FAULTS = (
    "kill",
    "restart",
    "drain",
    "kill-metadata",
    "kill-gateway",
    "kill-replicator",
    "freeze",
    "freeze-metadata",
    "freeze-gateway",
)
DISK_FAULTS = ("disk-full", "slow-fsync")
FAULT_KINDS = (*NETWORK_FAULTS, *PROCESS_FAULTS, *DISK_FAULTS)
ETCD_NETWORK_FAULTS = ("partition-etcd", "cut-from-etcd", "cut-from-nodes")
ETCD_PROCESS_FAULTS = ("kill-etcd", "kill-all-etcd", "freeze-etcd", "freeze-all-etcd")
ETCD_FAULTS = (*ETCD_NETWORK_FAULTS, *ETCD_PROCESS_FAULTS)
LEADER = "leader"

_ETCD_MEMBER_FAULTS = ("partition-etcd", "kill-etcd", "freeze-etcd")
_ETCD_LEADER_SECONDS = 0.5
_DISK_FULL_FAULTS = tuple(Fault(operation, "ENOSPC") for operation in ("write", "create", "mkdir"))
_DRAIN_SECONDS = 30.0
# The down and up times of a flapping link.
_FLAP_DOWN_SECONDS = 0.15
_FLAP_UP_SECONDS = 0.25


@dataclass(frozen=True, slots=True)
class NemesisFault:
    """A scheduled fault.

    `target` is a region, or LEADER for the region that has the leader at that time. The fault starts `start_seconds`
    into the run and lasts `duration_seconds`. `strength`, from 0 to 1, is the severity of faults that have one. `other`
    is the region at the far end of a link.
    """

    kind: str
    target: str
    start_seconds: float
    duration_seconds: float
    strength: float = 0.5
    other: str = ""

    def __str__(self) -> str:
        return f"{self.kind} on {self.target} at {self.start_seconds:.1f} s for {self.duration_seconds:.1f} s"


@dataclass(frozen=True, slots=True)
class FaultEnvironment:
    """The cluster into which faults are injected. `disks` maps regions to disks that support fault injection."""

    lab: Lab
    disks: Mapping[str, LossyMount]


async def _noop() -> None:
    """Do nothing, for a fault that needs no healing."""


@dataclass(frozen=True, slots=True)
class Injection:
    """The actions that start and end a fault.

    `heal` must undo the fault completely, even if `inject` failed or was interrupted.
    """

    inject: Callable[[], Awaitable[None]]
    heal: Callable[[], Awaitable[None]] = _noop


def draw_faults(rng: Random, seconds: float, regions: Iterable[str], kinds: Iterable[str]) -> tuple[NemesisFault, ...]:
    """Draw the faults of one run.

    At most one network fault, one node fault and one fault of etcd's processes are active at a time. All faults end
    within `seconds`.
    """
    names = list(regions)
    faults: list[NemesisFault] = []
    for group in (
        [kind for kind in kinds if kind in (*NETWORK_FAULTS, *ETCD_NETWORK_FAULTS)],
        [kind for kind in kinds if kind in (*PROCESS_FAULTS, *DISK_FAULTS)],
        [kind for kind in kinds if kind in ETCD_PROCESS_FAULTS],
    ):
        start_seconds = rng.uniform(0.5, 2.5)
        while group:
            duration_seconds = rng.uniform(0.5, 6.0)
            if start_seconds + duration_seconds > seconds:
                break
            target = LEADER if rng.random() < 0.4 else rng.choice(names)
            kind = rng.choice(group)
            strength = rng.random()
            other = rng.choice(names)
            faults.append(
                NemesisFault(
                    kind,
                    LEADER if kind == "partition-leader" else target,
                    start_seconds,
                    duration_seconds,
                    strength,
                    other,
                )
            )
            # After an outage of all of etcd, the cluster needs time to commit writes that the next fault can affect.
            start_seconds += duration_seconds + rng.uniform(0.3, 3.0) + (5.0 if kind.endswith("all-etcd") else 0.0)
    return tuple(sorted(faults, key=lambda fault: fault.start_seconds))


async def run_fault(fault: NemesisFault, environment: FaultEnvironment) -> None:
    """Inject a fault, wait for its duration, and heal it. Errors from the injection propagate.

    Raises:
        KeyError: the kind of fault is unknown.
    """
    victim = await _resolve_target(fault, environment)
    await run_injection(make_injection(fault, victim, environment), fault.duration_seconds)


async def run_injection(injection: Injection, seconds: float) -> None:
    """Keep a fault injected for `seconds`. Healing is registered first, so it always runs."""
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(_heal_shielded, injection.heal)
        await injection.inject()
        await asyncio.sleep(seconds)


async def _heal_shielded(heal: Callable[[], Awaitable[None]]) -> None:
    """Run `heal` to completion, even if the caller is cancelled."""
    healing = asyncio.ensure_future(heal())
    try:
        await asyncio.shield(healing)
    except asyncio.CancelledError:
        await healing
        raise


async def _resolve_target(fault: NemesisFault, environment: FaultEnvironment) -> str:
    names = list(environment.lab.nodes)
    if fault.target != LEADER:
        return fault.target
    if fault.kind in _ETCD_MEMBER_FAULTS and (etcd := environment.lab.etcd):
        with contextlib.suppress(EtcdHarnessError):
            return etcd.regions[await asyncio.to_thread(etcd.leader, _ETCD_LEADER_SECONDS)]
    statuses = [await environment.lab.raft_status(name) for name in names]
    leaders = [name for name, status in zip(names, statuses, strict=True) if status and status.leader == name]
    return leaders[0] if leaders else fault.other or names[0]


def make_injection(fault: NemesisFault, victim: str, environment: FaultEnvironment) -> Injection:
    """Return the injection of `fault` into the region `victim`.

    Raises:
        KeyError: the kind of fault is unknown.
    """
    if fault.kind in NETWORK_FAULTS:
        return _network_injection(fault, victim, environment.lab)
    if fault.kind in ETCD_FAULTS and environment.lab.etcd:
        return _etcd_injection(fault.kind, victim, environment.lab.etcd)
    if fault.kind in DISK_FAULTS:
        faults = _DISK_FULL_FAULTS
        if fault.kind == "slow-fsync":
            delay = 0.02 + 0.6 * fault.strength
            faults = tuple(Fault(operation, delay_seconds=delay) for operation in ("fsync", "fsyncdir"))
        return _disk_injection(environment.disks[victim], faults)
    return _PROCESS_INJECTIONS[fault.kind](environment.lab.nodes[victim])


# Network


def _network_injection(fault: NemesisFault, victim: str, lab: Lab) -> Injection:
    pairs = _affected_links(fault, victim, lab)
    if fault.kind == "latency":
        return _latency(lab, pairs, 50 + 400 * fault.strength)
    if fault.kind == "packet-loss":
        return (
            _flapping(lab, pairs) if "loss" in lab.wan.info.not_emulated else _packet_loss(lab, pairs, fault.strength)
        )
    return Injection(partial(_change_links, lab, pairs, cut=True), partial(_change_links, lab, pairs, cut=False))


def _affected_links(fault: NemesisFault, victim: str, lab: Lab) -> list[Pair]:
    other = fault.other if fault.other != victim else next(name for name in lab.nodes if name != victim)
    match fault.kind:
        case "block-outbound":
            return lab.pairs(victim)
        case "block-inbound":
            return lab.pairs("", victim)
        case "cut-link":
            return lab.pairs(victim, other, both=True)
        case "cut-one-way":
            return lab.pairs(victim, other)
    return lab.pairs(victim, both=True)


async def _change_links(lab: Lab, pairs: Iterable[Pair], **changes: float | bool) -> None:
    lab.change(list(pairs), parse_change(changes))


def _latency(lab: Lab, pairs: list[Pair], extra_ms: float) -> Injection:
    async def inject() -> None:
        for pair in pairs:
            lab.set(*pair, delay_ms=lab.topology.links[pair].delay_ms + extra_ms, jitter_ms=extra_ms)

    async def heal() -> None:
        for pair in pairs:
            link = lab.topology.links[pair]
            lab.set(*pair, delay_ms=link.delay_ms, jitter_ms=link.jitter_ms)

    return Injection(inject, heal)


def _packet_loss(lab: Lab, pairs: list[Pair], strength: float) -> Injection:
    return Injection(
        partial(_change_links, lab, pairs, loss=0.02 + 0.4 * strength), partial(_change_links, lab, pairs, loss=0.0)
    )


def _flapping(lab: Lab, pairs: list[Pair]) -> Injection:
    tasks: list[asyncio.Task[None]] = []

    async def flap() -> None:
        while True:
            await _change_links(lab, pairs, cut=True)
            await asyncio.sleep(_FLAP_DOWN_SECONDS)
            await _change_links(lab, pairs, cut=False)
            await asyncio.sleep(_FLAP_UP_SECONDS)

    async def inject() -> None:
        tasks.append(asyncio.create_task(flap()))

    async def heal() -> None:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await _change_links(lab, pairs, cut=False)

    return Injection(inject, heal)


# Nodes and their processes


def _kill(node: NodeProcess) -> Injection:
    return Injection(partial(_ensure_killed, node), partial(_ensure_started, node))


def _restart(node: NodeProcess) -> Injection:
    async def inject() -> None:
        await _ensure_killed(node)
        await _ensure_started(node)

    return Injection(inject, partial(_ensure_started, node))


def _drain(node: NodeProcess) -> Injection:
    stopping: list[asyncio.Future[int]] = []

    async def inject() -> None:
        if node.is_running:
            stopping.append(asyncio.ensure_future(asyncio.to_thread(node.stop, _DRAIN_SECONDS)))
            await asyncio.shield(stopping[0])

    async def heal() -> None:
        await asyncio.gather(*stopping, return_exceptions=True)
        await _ensure_killed(node)
        await _ensure_started(node)

    return Injection(inject, heal)


async def _ensure_killed(node: NodeProcess) -> None:
    if node.is_running:
        await asyncio.to_thread(node.kill)


async def _ensure_started(node: NodeProcess) -> None:
    if not node.is_running:
        node.start()


def _kill_process(kind: str, node: NodeProcess) -> Injection:
    async def inject() -> None:
        _send_signal(node.pids_of(kind), signal.SIGKILL)

    return Injection(inject)  # The node's supervisor restarts the process.


def _freeze_process(kind: str, node: NodeProcess) -> Injection:
    frozen: list[int] = []

    async def inject() -> None:
        frozen.extend(node.pids_of(kind))
        _send_signal(frozen, signal.SIGSTOP)

    async def heal() -> None:
        _send_signal(frozen, signal.SIGCONT)

    return Injection(inject, heal)


def _freeze(node: NodeProcess) -> Injection:
    async def inject() -> None:
        node.freeze()

    async def heal() -> None:
        node.thaw()

    return Injection(inject, heal)


def _send_signal(pids: Iterable[int], signum: signal.Signals) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signum)


_PROCESS_INJECTIONS: Mapping[str, Callable[[NodeProcess], Injection]] = {
    "kill": _kill,
    "restart": _restart,
    "drain": _drain,
    "kill-metadata": partial(_kill_process, "metadata"),
    "kill-gateway": partial(_kill_process, "gateway"),
    "kill-replicator": partial(_kill_process, "replicator"),
    "freeze": _freeze,
    "freeze-metadata": partial(_freeze_process, "metadata"),
    "freeze-gateway": partial(_freeze_process, "gateway"),
}


# etcd


def _etcd_injection(kind: str, victim: str, etcd: LabEtcd) -> Injection:
    if kind in ETCD_NETWORK_FAULTS:
        site = etcd_site(victim) if kind == "partition-etcd" else victim
        others = etcd.regions if kind == "cut-from-nodes" else [etcd_site(region) for region in etcd.regions]

        async def set_cut(cut: bool) -> None:
            etcd.wan.impair(site, others, cut=cut)

        return Injection(partial(set_cut, True), partial(set_cut, False))

    async def for_members(action: Callable[[int], None]) -> None:
        for index, region in enumerate(etcd.regions):
            if region == victim or kind not in _ETCD_MEMBER_FAULTS:
                action(index)

    begin, end = (etcd.kill, etcd.start) if kind.startswith("kill") else (etcd.pause, etcd.resume)
    return Injection(partial(for_members, begin), partial(for_members, end))


# Disks


def _disk_injection(disk: LossyMount, faults: Iterable[Fault]) -> Injection:
    async def inject() -> None:
        await asyncio.to_thread(disk.set_faults, list(faults))

    async def heal() -> None:
        await asyncio.to_thread(disk.set_faults, [])

    return Injection(inject, heal)
