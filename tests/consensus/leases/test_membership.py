"""Tests of leases on real logs whose membership changes."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest
from msgspec.structs import replace

from consensus.errors import LogUnavailable, MembershipRefused
from consensus.model.members import Member
from tests.support.consensus.lease_cluster import LeaseNode, nodes
from tests.support.waiting import until


async def update(node: LeaseNode, name: str, change: Callable[[Member], Member]) -> None:
    """Change the record of a member through `node`, and retry while the log is unavailable."""

    async def attempt() -> bool:
        membership = node.replica.applied_state.membership
        assert membership is not None
        with suppress(LogUnavailable):
            member = next(each for each in membership.members if each.name == name)
            return await node.log.change_membership(membership.with_member(change(member))) > 0
        return False

    await until(attempt)


async def test_follower_changes_the_membership_and_a_member_gives_up_its_lease(tmp_path: Path) -> None:
    async with nodes(tmp_path, bootstrap="a") as cluster:
        await until(lambda: not any(node.log.status.joining for node in cluster.running.values()))
        await cluster.wait_for_leases()
        leader, (first, second) = cluster.leader, cluster.others
        with pytest.raises(MembershipRefused, match="only one voter"):
            await update(cluster[first], second, lambda member: replace(member, id="other"))
        await update(cluster[first], second, lambda member: replace(member, voter=False, lease=False))
        await until(lambda: cluster[second].replica.applied_state.holders == {leader, first})
        await until(lambda: not cluster[second].has_lease)
        result = await cluster[second].propose(1)
        assert await cluster[second].log.read_index() >= result.index
        assert not cluster[second].has_lease
        await update(cluster[first], second, lambda member: replace(member, lease=True))
        await cluster.wait_for_leases(second)  # A learner may hold a lease.


async def test_leases_stop_without_a_traceback_when_the_log_stops(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with nodes(tmp_path) as cluster:
        await cluster.wait_for_leases()
        await cluster["a"].log.close()
        await until(cluster["a"].leases.failed.done)
        assert isinstance(cluster["a"].leases.failed.result(), LogUnavailable)
    assert "leases_failed" not in caplog.messages
