"""The controllers that move the leadership out of a drained region, delete ended drains, and set the gauge."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing, suppress

from consensus.errors import LogUnavailable
from consensus.state.commands.resources import WriteResources
from consensus.state.read.cluster import get_membership
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.cluster.client import ClusterClient
from node.management.controllers import Controller, ControllerContext
from node.management.member_health import HealthRequest, MemberHealth, member_health
from node.metadata.drains import DRAINS, Drain, active_drains, stored_drains
from node.metadata.rpc import MetadataClient
from node.metadata.watch import MEMBERSHIP

HAND_OVER_SECONDS = 0.5  # The pause between attempts to move the leadership.


async def maintain_drains(context: ControllerContext) -> None:
    """Run until cancelled."""
    changes = context.watch(DRAINS.name, MEMBERSHIP)
    while True:
        drains = await context.read_local(active_drains)
        if command := await context.read_local(_delete_ended):
            await context.proposer.propose(command)

        if context.config.node.region in drains:
            await hand_over(context.cluster, context.metadata, await context.read_local(_successors))
            await changes.wait(HAND_OVER_SECONDS)
        else:
            await changes.wait(_seconds_until_first_end(drains))


def _seconds_until_first_end(drains: dict[str, Drain]) -> float:
    ends_ms = [drain.until_ms for drain in drains.values() if drain.until_ms is not None]
    return (min(ends_ms, default=math.inf) - clock.cluster_ms()) / 1000


async def hand_over(
    cluster: ClusterClient,
    metadata: MetadataClient,
    names: Sequence[str],
    is_suitable: Callable[[MemberHealth], bool] = lambda _: True,
) -> str | None:
    """Move the leadership to one of these voters that is caught up and suitable. Return it, or None on failure."""
    # Writes pause during a transfer, so a voter must respond before it is chosen. The nearest one responds first.
    async with aclosing(member_reports(cluster, names)) as reports:
        async for report in reports:
            if report.caught_up and is_suitable(report):
                with suppress(LogUnavailable):
                    await metadata.move_leader(report.member)
                    return report.member
                break
    return None


async def member_reports(cluster: ClusterClient, names: Sequence[str]) -> AsyncGenerator[MemberHealth]:
    """Request the health of these members, and yield the reports as they arrive. Unreachable members are left out."""
    tasks = [asyncio.create_task(cluster.call(name, member_health, HealthRequest())) for name in names]
    try:
        for response in asyncio.as_completed(tasks):
            reply = await response
            if isinstance(reply, MemberHealth):
                yield reply
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def _successors(txn: ReadTxn) -> list[str]:
    membership = get_membership(txn)
    drains = active_drains(txn)
    voters = membership.full_voters if membership and drains else ()
    return [voter.name for voter in voters if voter.region not in drains and not voter.leaving]


def _delete_ended(txn: ReadTxn) -> WriteResources | None:
    ended = sorted(stored_drains(txn).keys() - active_drains(txn).keys())
    writes = tuple(DRAINS.write(region, None) for region in ended)
    return WriteResources(writes, {DRAINS.name: txn.kind_mod_index(DRAINS.name)}) if writes else None


CONTROLLER = Controller("drain", maintain_drains, members_only=True)
