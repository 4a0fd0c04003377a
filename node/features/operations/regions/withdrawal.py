"""Takes a member with a partial failure out of DNS, and moves the leadership away from it, if another member is well.

This runs in the gateways, because the maintenance process may be the part that has failed. A member is judged by its
checks, so members that share a fault do not defer to each other, and all of them stay in DNS. A member without a fault
calls no other member.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import aclosing, suppress
from functools import partial

from consensus.errors import LogUnavailable
from consensus.system import clock
from consensus.system.tasks import in_background
from consensus.system.ticks import next_tick
from node.features.operations.regions.controller import hand_over, member_reports
from node.features.operations.regions.peer_api_check import PeerApiCheck, with_request_reports
from node.health.checks import Check
from node.health.effects import NEEDED_FOR_CLIENTS, NEEDED_FOR_LEADERSHIP, failures, faults, public_reason
from node.management.hooks import GatewayHooks, HookContext
from node.management.member_health import is_well
from node.management.services import Services
from node.metadata.jobs import run_with_restarts
from node.schemas.status import CheckResult

CHECK_SECONDS = 1.0
HAND_OVER_AFTER_SECONDS = 2.0  # A node that has just started gets this long to confirm its store.

log = logging.getLogger(__name__)


class Withdrawal:
    """The reaction of one gateway to the faults of its node."""

    def __init__(self, services: Services) -> None:
        self._services = services
        self._is_replaceable = False

    def reason(self) -> str:
        """Return the reason why DNS should prefer another member, or ""."""
        own_faults = faults(self._services.reported_checks(), NEEDED_FOR_CLIENTS)
        return public_reason(own_faults[0]) if own_faults and self._is_replaceable else ""

    async def watch_peers(self) -> None:
        """Keep `reason` up to date until cancelled. One lost reply does not bring the member back into DNS."""
        had_better_peer = False
        while True:
            has_fault = bool(faults(self._services.reported_checks(), NEEDED_FOR_CLIENTS))
            has_better_peer = has_fault and await self._has_better_peer()
            self._is_replaceable = has_better_peer or had_better_peer
            had_better_peer = has_better_peer
            await next_tick(CHECK_SECONDS)

    async def watch_leadership(self) -> None:
        """Hand over the leadership whenever this member has it and a fault, until cancelled."""
        fit_at = clock.monotonic()
        while True:
            obstacles = faults(self._services.reported_checks(), NEEDED_FOR_LEADERSHIP)
            if not obstacles:
                fit_at = clock.monotonic()
            elif clock.monotonic() - fit_at >= HAND_OVER_AFTER_SECONDS:
                with suppress(LogUnavailable):
                    await self._give_up_leadership(obstacles)
            await next_tick(CHECK_SECONDS)

    async def _has_better_peer(self) -> bool:
        """Return whether another member is well, or whether this one has a failure and is cut off from all others."""
        cluster = self._services.cluster
        has_response = False
        async with aclosing(member_reports(cluster, cluster.others)) as reports:
            async for report in reports:
                has_response = True
                if is_well(report, NEEDED_FOR_CLIENTS):
                    return True
        is_cut_off = bool(cluster.others) and not has_response
        return is_cut_off and bool(failures(self._services.reported_checks(), NEEDED_FOR_CLIENTS))

    async def _give_up_leadership(self, obstacles: Sequence[CheckResult]) -> None:
        services = self._services
        own_name = services.config.node.name
        status = await services.metadata.status()
        membership = services.members.membership
        if status.leader != own_name or membership is None:
            return

        successors = [voter.name for voter in membership.full_voters if voter.name != own_name and not voter.leaving]
        is_suitable = partial(is_well, needed=NEEDED_FOR_LEADERSHIP)
        leader = await hand_over(services.cluster, services.metadata, successors, is_suitable)
        if leader is None and failures(obstacles, [Check.CLOCK]) and not await self._is_any_responding(successors):
            leader = await self._hand_over_to_lease_holder(successors)
        if leader:
            fault = obstacles[0]
            log.warning("leadership_given_up", extra={"leader": leader, "check": fault.name, "reason": fault.cause})

    async def _is_any_responding(self, members: Sequence[str]) -> bool:
        async with aclosing(member_reports(self._services.cluster, members)) as reports:
            return await anext(reports, None) is not None

    async def _hand_over_to_lease_holder(self, voters: Sequence[str]) -> str | None:
        """Hand over without a health report, because a clock that is far off prevents new TLS connections.

        The open connections of the log still work, and a current lease shows that a voter is running.
        """
        report = await self._services.metadata.leases()
        holders = report.leadership.holders if report and report.leadership else ()
        for holder in holders:
            if holder.member in voters and holder.lease_seconds > 0:
                await self._services.metadata.move_leader(holder.member)
                return holder.member
        return None


def gateway_hooks(context: HookContext) -> GatewayHooks:
    """Run the reaction in the gateway of a cluster member."""
    withdrawal: Withdrawal | None = None
    peer_api_check: PeerApiCheck  # Only a member serves the peer API, and only after `start`.

    async def start() -> None:
        nonlocal withdrawal, peer_api_check
        if not context.config.is_member:
            return

        withdrawal = Withdrawal(context.services())
        peer_api_check = PeerApiCheck(context.services(), context.health)
        jobs = [withdrawal.watch_peers]
        if context.launch.number == 0:  # Concurrent transfers of the leadership would disturb each other.
            jobs += [withdrawal.watch_leadership, peer_api_check.watch]
        for job in jobs:
            await context.stack.enter_async_context(in_background(run_with_restarts("withdrawal", job)))

    return GatewayHooks(
        on_start=start,
        withdrawal=lambda: withdrawal.reason() if withdrawal else "",
        peer_middleware=lambda app: with_request_reports(app, peer_api_check),
    )
