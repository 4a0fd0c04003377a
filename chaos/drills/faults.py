"""Injects the fault of one step. Each part registers its reversal first, so that an interrupted one is reverted too."""

from __future__ import annotations

import asyncio
import os
import tempfile
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import AsyncExitStack, suppress
from functools import partial
from pathlib import Path

import click

from chaos.drills.plan import DrillPlan, Step, require_healthy
from chaos.drills.probes import Prober
from chaos.drills.routing import Route, open_clients
from chaos.drills.spec import ClusterNotReady, DrillAborted
from chaos.drills.targets import Outage, Target, run_command, run_meridian
from chaos.harness.node import KILL_ON_PARENT_EXIT, NodeNotReady, NodeProcess
from chaos.harness.ports import free_ports
from consensus.system import entropy
from consensus.system.clock import monotonic
from node.config.addresses import split_address
from node.config.loader import load
from node.features.operations.members.api import LeaderName, move_leader
from node.features.operations.members.status import get_cluster_status
from node.features.operations.regions.api import (
    DrainRequest,
    RegionRequest,
    drain_region,
    get_drain,
    list_regions,
    undrain_region,
)
from node.schemas.api import ApiRequest

DRAIN_SECONDS = 90.0  # The longest wait until a drained region is safe to stop.
RESTART_SECONDS = 90.0
POLL_SECONDS = 0.5

Injection = Callable[[], Awaitable[object]]


async def prepare_cluster(plan: DrillPlan, target: Target) -> None:
    """Do the work that must precede the probes. After a restart, wait until the cluster is as the plan has found it.

    Raises:
        ClusterNotReady: the cluster did not return to that state within RESTART_SECONDS.
    """
    has_restarted = False
    for step in plan.steps:
        if step.fault.is_partial_failure:
            has_restarted |= await target.prepare_partial_failure(step.regions[0], step.fault)

    deadline = monotonic() + RESTART_SECONDS
    while has_restarted:
        try:
            await _restore_planned_state(plan, target)
        except (ClusterNotReady, click.ClickException) as error:
            if monotonic() > deadline:
                raise ClusterNotReady(f"a node was restarted for the drill, and has not recovered: {error}") from error
            await asyncio.sleep(POLL_SECONDS)
        else:
            return


async def _restore_planned_state(plan: DrillPlan, target: Target) -> None:
    """Move the leadership back. Raises ClusterNotReady unless all is healthy, and each lab client is in its region."""
    status = await target.call(get_cluster_status, ApiRequest())
    require_healthy(status, await target.call(list_regions, ApiRequest()))
    leaders = {row.member for row in status.members if row.role == "leader"}
    for row in plan.cluster.members:
        if row.role == "leader" and row.member not in leaders:
            await target.call(move_leader, LeaderName(member=row.member))
            raise ClusterNotReady(f"{row.member} was not the leader")

    async with open_clients(plan.sites, target.client.tls) as clients:
        for client in clients:
            if client.route.region != client.site.name:
                raise ClusterNotReady(f"the client {client.site.name} is sent to {client.route.region}")


def longest_seconds(step: Step) -> float:
    """Return how long the probes may push during a step. A drain first waits for the clients' DNS caches to expire."""
    is_drained = step.fault.action in ("drain", "restart")
    return step.fault.seconds + (DRAIN_SECONDS if is_drained else 0.0)


async def prepare_fault(step: Step, target: Target, prober: Prober, undo: AsyncExitStack, seconds: float) -> Injection:
    """Do the work that precedes a fault, and return the function that injects it. Closing `undo` reverts the fault.

    Where the cluster applies the fault, it also ends it by itself after `seconds`.
    """
    fault = step.fault
    region = step.regions[0]

    async def inject() -> None:
        match fault.action:
            case "kill" | "wipe":
                await _take_down(target, step.regions, fault.action, undo, seconds)
            case "isolate" | "refuse-clients" | "delay":
                undo.push_async_callback(target.clear, region)
                await _uninterrupted([target.inject(region, (fault.action,), seconds, fault.delay_ms)])
            case "distance":
                await target.change_links(region, "", {"delay_ms": fault.delay_ms / 2}, undo, both=True)
            case "cut-one-way":
                await target.change_links(await _leader_region(target), region, {"cut": True}, undo)
            case "drain" | "restart":
                await _drain(target, region, undo, seconds)
                if fault.action == "restart":
                    undo.push_async_callback(_wait_until_up, target, region)
                    await _take_down(target, step.regions, "stop", undo, seconds)
            case _ if fault.is_partial_failure:
                undo.push_async_callback(target.end_partial_failure, region)
                await _uninterrupted([target.start_partial_failure(region, fault, seconds)])
            case _:
                environment = os.environ | {"DRILL_REGION": " ".join(step.regions)}
                undo.push_async_callback(run_command, fault.stop, ["sh", "-c", fault.stop], environment)
                await run_command(fault.start, ["sh", "-c", fault.start], environment)

    if fault.action == "restore":
        return await _prepare_restore(target, region, prober, undo)
    return inject


async def _leader_region(target: Target) -> str:
    status = await target.call(get_cluster_status, ApiRequest())
    for row in status.members:
        if row.role == "leader":
            return row.region
    raise DrillAborted("the cluster has no leader")


async def _uninterrupted(calls: Iterable[Awaitable[object]]) -> None:
    """Await concurrent calls to their end, even if cancelled. Otherwise their reversal could overtake them."""
    results = asyncio.gather(*calls, return_exceptions=True)
    try:
        await asyncio.shield(results)
    finally:
        while not results.done():
            with suppress(asyncio.CancelledError):
                await asyncio.shield(results)
    for result in results.result():
        if isinstance(result, BaseException):
            raise result


async def _take_down(
    target: Target, regions: Sequence[str], outage: Outage, undo: AsyncExitStack, seconds: float
) -> None:
    undo.push_async_callback(_uninterrupted, map(target.bring_back, regions))
    await _uninterrupted(target.take_down(region, outage, seconds) for region in regions)


async def _wait_until_up(target: Target, region: str) -> None:
    """Wait for a restarted region before its drain ends. Otherwise pushes would wait for copies that it cannot make.

    The runner reports a region that does not return.
    """
    deadline = monotonic() + RESTART_SECONDS
    while monotonic() < deadline:
        with suppress(click.ClickException):
            status = await target.call(get_cluster_status, ApiRequest())
            if all(row.up for row in status.members if row.region == region):
                return
        await asyncio.sleep(POLL_SECONDS)


async def _drain(target: Target, region: str, undo: AsyncExitStack, seconds: float) -> None:
    request = RegionRequest(region=region)
    deadline = monotonic() + DRAIN_SECONDS

    async def undrain() -> None:
        drain = await target.call(get_drain, request)
        if drain.ends_by_itself:  # Otherwise an operator has drained the region.
            await target.call(undrain_region, request)

    undo.push_async_callback(undrain)
    await _uninterrupted([target.call(drain_region, DrainRequest(region=region, seconds=DRAIN_SECONDS + seconds))])
    while True:
        status = await target.call(get_drain, request)
        if status.safe_to_stop:
            return
        if monotonic() > deadline:
            waiting_for = "; ".join(status.waiting_for)
            raise DrillAborted(f"after {DRAIN_SECONDS:g} s, the drain of {region} is still waiting for {waiting_for}")
        await asyncio.sleep(POLL_SECONDS)


async def _prepare_restore(target: Target, region: str, prober: Prober, undo: AsyncExitStack) -> Injection:
    """Take a backup. The fault moves the clients to a standalone node that is restored from it, beside the cluster."""
    directory = Path(undo.enter_context(tempfile.TemporaryDirectory(prefix="meridian-drill-")))
    config_file, prefix = target.node_of(region)
    config = load(config_file, {})
    meridian = partial(run_meridian, prefix=prefix)
    passphrase_file = directory / "passphrase"
    passphrase_file.write_text(entropy.token_bytes(32).hex())
    backup = (directory / "backup", f"--passphrase-file={passphrase_file}")
    await meridian("backup", "create", *backup, "--config", config_file)

    host, _ = split_address(config.listen.address)
    settings = {"node.region": region, "node.gateways": 1, "auth.mode": config.auth.mode}
    node = NodeProcess(
        directory / "node",
        settings | {"listen.allow_unauthenticated": config.listen.allow_unauthenticated},
        addresses=[f"{host}:{port}" for port in free_ports(2)],
        prefix=(*KILL_ON_PARENT_EXIT, *prefix),
    )
    undo.callback(node.kill)

    async def restore() -> None:
        prober.is_recording_history = False  # The restored node has an older state, by design.
        for client in prober.clients:
            undo.callback(client.pin, None)
            client.pin(Route(f"http://{node.address}", "restored"))
        await meridian("backup", "restore", *backup, "--config", node.config_file)
        node.start()
        try:
            await node.wait_ready()
        except NodeNotReady as error:
            raise DrillAborted(f"the restored node did not start: {error}") from error

    return restore
