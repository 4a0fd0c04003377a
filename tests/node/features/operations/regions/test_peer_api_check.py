"""A member from which nobody can fetch has a fault, but only if a member that it reaches is well."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

import pytest

from consensus.model.members import Member, Membership
from consensus.system.tasks import in_background
from node.cluster.client import UnreachableMember
from node.features.operations.regions.peer_api_check import SILENCE_SECONDS, PeerApiCheck, judge
from node.health.checks import Check
from node.health.table import HealthTable
from node.management.member_health import MemberHealth
from node.schemas.status import CheckResult
from tests.support.virtual_time import on_virtual_time

WELL = MemberHealth("eu", "eu")
DRAINED = MemberHealth("us", "us", reason="this region is drained")
FULL = MemberHealth("us", "us", checks=(CheckResult("disk", "degraded"),))
UNREACHED = MemberHealth("us", "us", checks=(CheckResult("peer_api", "degraded"),))


@pytest.mark.parametrize(
    ("was_reached", "replies", "state"),
    [
        (False, [WELL], "degraded"),
        (False, [DRAINED, WELL], "degraded"),
        (True, [WELL, FULL], "ok"),  # One member that reaches it is enough.
        (False, [], "ok"),  # The others are down, or all peer ports are closed.
        (False, [DRAINED], "warning"),
        (False, [FULL], "warning"),
        (False, [UNREACHED], "warning"),
    ],
)
def test_outcome(was_reached: bool, replies: list[MemberHealth], state: str) -> None:
    assert judge(was_reached=was_reached, replies=replies).state == state


@on_virtual_time
async def test_member_asks_for_calls_only_after_a_silence_and_recovers() -> None:
    table = HealthTable()
    replies: list[MemberHealth | UnreachableMember] = []
    calls = 0
    is_port_open = True

    async def call(member: str, *_: object) -> MemberHealth | UnreachableMember:
        nonlocal calls
        calls += 1
        if is_port_open:
            check.on_request(member)
        return replies.pop() if replies else WELL

    async def has_fault_within(seconds: float) -> set[bool]:
        seen = set()
        for _ in range(int(2 * seconds)):
            await asyncio.sleep(0.5)
            seen.add(table.has_reported_fault(Check.PEER_API))
        return seen

    witness = Member("third", "", voter=True, lease=False)
    members = Mock(membership=Membership("", 1, (Member("eu", ""), witness)))
    check = PeerApiCheck(Mock(cluster=Mock(others=["eu", "third"], call=call), members=members), table)
    async with in_background(check.watch()):
        for _ in range(30):
            check.on_request("eu")
            await asyncio.sleep(1)
        assert calls == 0
        assert await has_fault_within(3 * SILENCE_SECONDS) == {False}

        is_port_open = False
        assert await has_fault_within(SILENCE_SECONDS + 2) == {False, True}
        replies.append(UnreachableMember("eu", "eu", "no response"))
        assert await has_fault_within(5) == {True}

        is_port_open = True
        await asyncio.sleep(2)
        assert await has_fault_within(SILENCE_SECONDS) == {False}
