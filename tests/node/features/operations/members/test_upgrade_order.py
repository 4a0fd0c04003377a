"""The decisions of a rolling upgrade."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from node.features.operations.members.status import ClusterStatus, MemberRow
from node.features.operations.members.upgrade_order import return_obstacles, stop_obstacles, upgrade_order
from node.schemas.status import CheckResult


def member(name: str, **changes: Any) -> MemberRow:
    return replace(
        MemberRow(name, name, "voter", voter=True, up=True, release="0.11.0", lag=0, started_ms=1), **changes
    )


def cluster(*members: MemberRow, tolerated: int = 1, has_quorum: bool = True) -> ClusterStatus:
    return ClusterStatus("id", 11, "a", has_quorum, tolerated, {}, members)


def test_unhealthy_member_is_first_and_the_leader_is_last() -> None:
    learner = member("c", role="learner", voter=False)
    status = cluster(member("a", role="leader"), member("b"), learner, member("d", up=False), member("done"))
    assert [row.member for row in upgrade_order(status, {"a", "b", "c", "d"})] == ["d", "c", "b", "a"]


@pytest.mark.parametrize(
    "changes",
    [
        {"up": False},
        {"alarm": "diverged"},
        {"release": ""},
        {"lag": 5000},
        {"blobs_reachable": False},
        {"role": "joining"},
        {"checks": (CheckResult("store", "failed"),)},
    ],
)
def test_unhealthy_member_blocks_only_the_others(changes: dict[str, Any]) -> None:
    status = cluster(member("a"), member("b", **changes), member("c"))
    assert stop_obstacles(status, "a", allow_downtime=False)
    assert stop_obstacles(status, "a", allow_downtime=True)
    assert not stop_obstacles(status, "b", allow_downtime=False)


def test_voter_that_the_quorum_needs_is_stopped_only_with_downtime() -> None:
    status = cluster(member("a"), member("b", role="learner", voter=False), tolerated=0)
    assert stop_obstacles(status, "a", allow_downtime=False) == [
        "the cluster would have no quorum without a (add voters, or accept that with --allow-downtime)"
    ]
    assert not stop_obstacles(status, "a", allow_downtime=True)
    assert not stop_obstacles(status, "b", allow_downtime=False)
    assert stop_obstacles(replace(status, has_quorum=False), "b", allow_downtime=False)


def test_downtime_is_not_suggested_while_another_member_is_down() -> None:
    status = cluster(member("a"), member("b", up=False), member("c"), tolerated=0)
    assert stop_obstacles(status, "a", allow_downtime=False)[-1] == "the cluster would have no quorum without a"


def test_member_is_back_only_after_a_restart_with_the_expected_release() -> None:
    before = member("a")
    assert return_obstacles(cluster(before), before, None) == ["a has not restarted"]
    assert return_obstacles(cluster(member("a", started_ms=None)), before, None) == ["a has not restarted"]
    assert return_obstacles(cluster(member("a", started_ms=2)), before, "1.0.0") == ["a runs release 0.11.0, not 1.0.0"]
    assert not return_obstacles(cluster(member("a", started_ms=2)), before, None)
    assert not return_obstacles(cluster(before), member("a", release="0.10.0", started_ms=None), "0.11.0")


def test_edge_that_is_switched_off_does_not_stop_the_upgrade() -> None:
    edge = member("branch", role="edge", voter=False, up=False, release="")
    assert stop_obstacles(cluster(member("a"), edge), "a", allow_downtime=False) == []
