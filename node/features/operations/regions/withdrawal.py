"""Takes a member with a partial failure out of DNS, and moves the leadership away from it, if another member is well.

This runs in the gateways, because the maintenance process may be the part that has failed. A member is judged by its
checks, so members that share a fault do not defer to each other, and all of them stay in DNS. A member without a fault
calls no other member.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Collection
from contextlib import suppress
from functools import partial

from consensus.errors import LogUnavailable
from consensus.system import clock
from consensus.system.tasks import in_background
from node.features.operations.regions.controller import first_member, hand_over
from node.health.effects import NEEDED_FOR_CLIENTS, NEEDED_FOR_LEADERSHIP, faults, public_reason
from node.management.hooks import GatewayHooks, HookContext
from node.management.member_health import MemberHealth
from node.management.services import Services
from node.metadata.jobs import run_with_restarts
from node.schemas.status import CheckResult

CHECK_SECONDS = 1.0
PEER_VALID_SECONDS = 8.0  # A member counts as well for this long after its last such reply, so that one may be lost.
HAND_OVER_AFTER_SECONDS = 2.0  # A node that has just started gets this long to confirm its store.

log = logging.getLogger(__name__)


def is_well(report: MemberHealth, needed: Collection[str]) -> bool:
    """Return whether a member passes /healthz, and has no fault in the `needed` checks."""
    return not report.reason and not faults(report.checks, needed)


class Withdrawal:
    """The reaction of one gateway to the faults of its node. Only one gateway has `moves_leadership` set."""

    def __init__(self, services: Services, *, moves_leadership: bool) -> None:
        self._services = services
        self._moves_leadership = moves_leadership
        self._peer_well_at = -math.inf
        self._fit_to_lead_at = clock.monotonic()

    def reason(self) -> str:
        """Return the reason why DNS should prefer another member, or ""."""
        own_faults = faults(self._services.reported_checks(), NEEDED_FOR_CLIENTS)
        is_peer_well = clock.monotonic() - self._peer_well_at < PEER_VALID_SECONDS
        return public_reason(own_faults[0]) if own_faults and is_peer_well else ""

    async def run(self) -> None:
        """React to the checks until cancelled."""
        while True:
            await self.react()
            await asyncio.sleep(CHECK_SECONDS)

    async def react(self) -> None:
        """Look for a member that is well, if this one has a fault."""
        cluster = self._services.cluster
        results = self._services.reported_checks()
        if faults(results, NEEDED_FOR_CLIENTS):
            peer = await first_member(cluster, cluster.others, partial(is_well, needed=NEEDED_FOR_CLIENTS))
            if peer is not None:
                self._peer_well_at = clock.monotonic()

        obstacles = faults(results, NEEDED_FOR_LEADERSHIP)
        if not obstacles:
            self._fit_to_lead_at = clock.monotonic()
        elif self._moves_leadership and clock.monotonic() - self._fit_to_lead_at >= HAND_OVER_AFTER_SECONDS:
            with suppress(LogUnavailable):
                await self._give_up_leadership(obstacles[0])

    async def _give_up_leadership(self, fault: CheckResult) -> None:
        services = self._services
        own_name = services.config.node.name
        status = await services.metadata.status()
        membership = services.members.membership
        if status.leader != own_name or membership is None:
            return

        successors = [voter.name for voter in membership.voters if voter.name != own_name and not voter.leaving]
        is_suitable = partial(is_well, needed=NEEDED_FOR_LEADERSHIP)
        if leader := await hand_over(services.cluster, services.metadata, successors, is_suitable):
            log.warning("leadership_given_up", extra={"leader": leader, "check": fault.name, "reason": fault.cause})


def gateway_hooks(context: HookContext) -> GatewayHooks:
    """Run the reaction in the gateway of a cluster member."""
    withdrawal: Withdrawal | None = None

    async def start() -> None:
        nonlocal withdrawal
        if context.launch.config.cluster.members:
            withdrawal = Withdrawal(context.services(), moves_leadership=context.launch.number == 0)
            await context.stack.enter_async_context(in_background(run_with_restarts("withdrawal", withdrawal.run)))

    return GatewayHooks(on_start=start, withdrawal=lambda: withdrawal.reason() if withdrawal else "")
