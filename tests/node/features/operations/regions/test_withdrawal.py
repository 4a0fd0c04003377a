"""A member with a partial failure leaves DNS and the leadership only to a member that is well."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from unittest.mock import AsyncMock, Mock

import pytest

from consensus.model.members import Member, Membership
from consensus.system.tasks import in_background
from node.cluster.client import UnreachableMember
from node.config.schema import Config, NodeConfig
from node.features.operations.regions.withdrawal import Withdrawal
from node.management.member_health import MemberHealth
from node.schemas.status import CheckResult
from tests.support.virtual_time import on_virtual_time

STORE = CheckResult("store", "failed", "the bucket secret is down")
DISK = CheckResult("disk", "degraded")
CLOCK = CheckResult("clock", "failed")
MAINTENANCE = CheckResult("maintenance", "failed")


def report(member: str, *checks: CheckResult, reason: str = "") -> MemberHealth:
    return MemberHealth(member, member, reason=reason, caught_up=True, checks=checks)


class Leader:
    """The leader eu, whose peers give the replies in `peers`. A peer without a reply is silent."""

    def __init__(self, checks: list[CheckResult], *peers: MemberHealth) -> None:
        self.checks = checks
        self.peers = {peer.member: peer for peer in peers}
        self.calls = 0
        self.metadata = AsyncMock(status=AsyncMock(return_value=Mock(leader="eu")))
        holders = [Mock(member="ap", lease_seconds=0), Mock(member="us", lease_seconds=2)]
        self.metadata.leases.return_value = Mock(leadership=Mock(holders=holders))

    async def call(self, member: str, *_: object) -> MemberHealth | UnreachableMember:
        self.calls += 1
        if member not in self.peers:
            await asyncio.sleep(4)
        return self.peers.get(member) or UnreachableMember(member, member, "no response")

    @asynccontextmanager
    async def running(self) -> AsyncIterator[Withdrawal]:
        voters = tuple(Member(name, name, name, voter=True) for name in ("ap", "eu", "us"))
        services = Mock(
            config=Config(node=NodeConfig(name="eu")),
            cluster=Mock(others=["ap", "us"], call=self.call),
            members=Mock(membership=Membership("id", 1, voters)),
            metadata=self.metadata,
            reported_checks=lambda: self.checks,
        )
        withdrawal = Withdrawal(services)
        async with in_background(withdrawal.watch_peers()), in_background(withdrawal.watch_leadership()):
            await asyncio.sleep(30)
            yield withdrawal

    def successors(self) -> set[str]:
        return {call.args[0] for call in self.metadata.move_leader.call_args_list}


@pytest.mark.parametrize(
    ("checks", "peers", "leaves_dns", "successors"),
    [
        ([STORE], [report("us")], True, {"us"}),
        ([DISK], [report("ap", STORE), report("us")], True, {"us"}),
        ([STORE], [report("ap", DISK), report("us", STORE)], False, set()),
        ([STORE], [report("us", reason="this region is drained")], False, set()),
        ([STORE], [], True, set()),  # It cannot stream layers from any member either.
        ([DISK], [], False, set()),  # It may be the only member that is left.
        ([CLOCK], [], True, {"us"}),
        ([CLOCK], [report("us", STORE)], False, set()),
        ([STORE], [report("us", MAINTENANCE)], True, set()),
        ([MAINTENANCE], [report("us")], False, {"us"}),
        ([CheckResult("disk", "warning")], [report("us")], False, set()),
    ],
)
@on_virtual_time
async def test_effects_of_a_fault(
    checks: list[CheckResult], peers: list[MemberHealth], leaves_dns: bool, successors: set[str]
) -> None:
    leader = Leader(checks, *peers)
    async with leader.running() as withdrawal:
        assert bool(withdrawal.reason()) == leaves_dns
        assert "secret" not in withdrawal.reason()
        assert leader.successors() == successors


@on_virtual_time
async def test_member_returns_to_dns_when_it_recovers_or_the_last_peer_fails() -> None:
    leader = Leader([], report("us"))
    async with leader.running() as withdrawal:
        assert (withdrawal.reason(), leader.calls) == ("", 0)
        leader.checks = [STORE]
        await asyncio.sleep(2)
        assert withdrawal.reason()

        leader.checks = []
        assert not withdrawal.reason()

        leader.checks = [STORE]
        leader.peers["us"] = report("us", STORE)
        await asyncio.sleep(15)
        assert not withdrawal.reason()
