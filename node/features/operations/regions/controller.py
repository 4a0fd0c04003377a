"""The controllers that move the leadership away from unfit members, delete ended drains, and set the gauge."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Sequence
from contextlib import suppress

from consensus.errors import LogUnavailable
from consensus.state.cluster import get_membership
from consensus.state.commands import ResourceWrite, WriteResources
from consensus.state.view import ReadTxn
from consensus.system import clock
from node.cluster.client import ClusterClient
from node.cluster.drains import DRAIN_KIND, Drain, active_drains, stored_drains
from node.features.operations.regions.metrics import REGION_DRAINED
from node.features.operations.regions.report import HealthRequest, MemberHealth, member_health
from node.management.controllers import Controller, ControllerContext
from node.metadata.rpc import MetadataClient
from node.metadata.watch import LEADERSHIP, MEMBERSHIP

HAND_OVER_SECONDS = 0.5  # The pause between attempts to move the leadership.
STORE_CHECK_SECONDS = 3.0  # The pause between checks whether the leader may use its store.


async def maintain_drains(context: ControllerContext) -> None:
    """Run until cancelled. A standalone node has nothing to do."""
    changes = context.watch(DRAIN_KIND, MEMBERSHIP)
    while context.config.cluster.members:
        drains = await context.read(active_drains)
        if command := await context.read(_delete_ended):
            await context.proposer.propose(command)

        if context.config.node.region in drains:
            await hand_over(context.cluster, context.metadata, await context.read(_successors))
            await changes.wait(HAND_OVER_SECONDS)
        else:
            await changes.wait(_seconds_until_first_end(drains))


async def report_drain(context: ControllerContext) -> None:
    """Set the gauge that shows whether this member's region is drained, until cancelled."""
    changes = context.watch(DRAIN_KIND, MEMBERSHIP)
    while context.config.cluster.members:
        drains = await context.read(active_drains)
        REGION_DRAINED.set(context.config.node.region in drains)
        await changes.wait(_seconds_until_first_end(drains))


async def avoid_leading_without_store(context: ControllerContext) -> None:
    """Hand the leadership over if the leader may not use its store, because it then runs no other controller."""
    changes = context.watch(LEADERSHIP)
    while context.config.cluster.members:
        term = context.leading_term
        await changes.wait(STORE_CHECK_SECONDS if term else math.inf)

        # A new leader gets one interval in which to confirm its store.
        has_kept_leading = term is not None and term == context.leading_term
        if has_kept_leading and context.store_guard.refusal():
            membership = await context.read(get_membership)
            voters = membership.voters if membership else ()
            staying = [voter.name for voter in voters if not voter.leaving]
            successors = [name for name in staying if name != context.config.node.name]
            await hand_over(context.cluster, context.metadata, successors)


def _seconds_until_first_end(drains: dict[str, Drain]) -> float:
    ends_ms = [drain.until_ms for drain in drains.values() if drain.until_ms is not None]
    return (min(ends_ms, default=math.inf) - clock.cluster_ms()) / 1000


async def hand_over(cluster: ClusterClient, metadata: MetadataClient, names: Sequence[str]) -> None:
    """Move the leadership to one of these voters, if any is caught up and serves other members."""
    # Writes pause during a transfer, so a voter must respond before it is chosen. The nearest one responds first.
    tasks = [asyncio.create_task(cluster.call(name, member_health, HealthRequest())) for name in names]
    try:
        for response in asyncio.as_completed(tasks):
            reply = await response
            if isinstance(reply, MemberHealth) and reply.caught_up:
                with suppress(LogUnavailable):
                    return await metadata.move_leader(reply.member)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def _successors(txn: ReadTxn) -> list[str]:
    membership = get_membership(txn)
    drains = active_drains(txn)
    voters = membership.voters if membership and drains else ()
    return [voter.name for voter in voters if voter.region not in drains and not voter.leaving]


def _delete_ended(txn: ReadTxn) -> WriteResources | None:
    ended = sorted(stored_drains(txn).keys() - active_drains(txn).keys())
    writes = tuple(ResourceWrite(DRAIN_KIND, region, None) for region in ended)
    return WriteResources(writes, {DRAIN_KIND: txn.kind_mod_index(DRAIN_KIND)}) if writes else None


CONTROLLER = Controller("drain", maintain_drains)
REPORTER = Controller("drain-report", report_drain, on_every_member=True)
STORE_CHECK = Controller("leader-store", avoid_leading_without_store, on_every_member=True, needs_store=False)
