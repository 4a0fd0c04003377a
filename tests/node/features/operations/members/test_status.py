"""Tests for the rows and the failure tolerance of the cluster status."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from consensus.model.members import Member, Membership
from node.cluster.client import UnreachableMember
from node.cluster.store_owner import FOREIGN
from node.features.operations.members.links import NOT_LISTENING, SILENT, Port, PortProbe
from node.features.operations.members.status import (
    ClusterStatus,
    MemberInspection,
    MemberRow,
    Replies,
    _query_members,
    member_row,
    spare_voters,
)
from node.features.operations.members.upgrade import MemberVersion
from node.management.services import Services
from node.runtime.faults import ISOLATED
from node.schemas.leases import LeaseReport
from node.schemas.replication import MemberLeases
from replication.peers.messages import WRONG_RECIPIENT
from tests.support.management import managed_node


def replies(name: str, applied: int, leader: str | None = "eu") -> Replies:
    """Return the replies of a member that runs release 0.3, and therefore sends no inspection."""
    fields = {"term": 1, "lease_seconds": 2 if leader else 0, "reason": "", "stable": 0, "confirmed_seconds_ago": 0}
    report = fields | {
        "leader": leader,
        "applied": applied,
        "partitioned": False,
        "draining": False,
        "leadership": None,
    }
    return Replies(
        MemberVersion(member=name, region=name, release="0.3.0"),
        MemberLeases(member=name, region=name, state="ok", leases=msgspec.convert(report, LeaseReport)),
        UnreachableMember(name, name, "HTTP status 404"),
    )


def link(source: str, target: str, port: Port = "peer_api", problem: str = "") -> PortProbe:
    return PortProbe(source=source, target=target, port=port, address="", problem=problem, responded=not problem)


def test_member_without_an_inspection_is_described_from_the_other_calls() -> None:
    everyone = [replies("eu", 9), replies("us", 7), replies("ap", 3, leader=None)]
    rows = [member_row(Member(each.version.member, "", voter=True), each, everyone, []) for each in everyone]
    assert [(row.role, row.up, row.applied, row.lag, row.lease, row.release) for row in rows] == [
        ("leader", True, 9, 0, True, "0.3.0"),
        ("voter", True, 7, 2, True, "0.3.0"),
        ("voter", False, 3, 6, False, "0.3.0"),
    ]


def test_halted_member_shows_its_alarm_and_its_applied_index() -> None:
    halted = Replies(
        MemberVersion(member="us", region="us"),
        MemberLeases(member="us", region="us", state="unresponsive"),
        MemberInspection(member="us", region="us", applied=5, alarm="halted"),
    )
    row = member_row(Member("us", "", voter=True), halted, [halted], [])
    assert (row.up, row.applied, row.alarm) == (False, 5, "halted")


@pytest.mark.parametrize("raft_problem", ["", "refused"])
def test_unreachable_member_is_up_if_its_raft_port_works_and_does_not_count_against_others(raft_problem: str) -> None:
    gone = UnreachableMember("ap", "", "timeout")
    everyone = [replies("eu", 9), replies("us", 9), Replies(gone, gone, gone)]
    links = [link("eu", "us"), link("eu", "ap", problem="timeout"), link("eu", "ap", "raft", raft_problem)]
    eu, _, ap = (member_row(Member("x", "", "here"), each, everyone, links) for each in everyone)
    assert (eu.blobs_reachable, ap.blobs_reachable, ap.up, ap.region) == (True, False, not raft_problem, "here")
    assert ap.reason.rpartition(" ")[2] == raft_problem


@pytest.mark.parametrize(
    ("member", "role"),
    [
        (Member("us", ""), "learner"),
        (Member("us", "", promote=True), "joining"),
        (Member("us", "", leaving=True), "leaving"),
    ],
)
def test_role_follows_the_membership(member: Member, role: str) -> None:
    assert member_row(member, replies("us", 1), [replies("us", 1)], []).role == role


def test_only_voters_that_are_up_count_towards_the_quorum() -> None:
    layout = [("eu", True, True)] * 2 + [
        ("us", True, True),
        ("ap", True, True),
        ("ap", True, False),
        ("sa", False, True),
    ]
    rows = [MemberRow(member="", region=region, role="voter", voter=voter, up=up) for region, voter, up in layout]
    assert [spare_voters(rows, 3, without=region) for region in (None, "eu", "us", "ap", "sa")] == [1, -1, 0, 0, 1]


@pytest.mark.parametrize(
    ("probe", "is_responding"),
    [
        (link("eu", "ap", "raft"), True),
        (link("us", "ap"), True),
        (msgspec.structs.replace(link("us", "ap", problem=WRONG_RECIPIENT), responded=True), True),
        (link("us", "ap", problem=SILENT), False),
        (link("eu", "us"), False),
    ],
)
def test_member_is_responding_if_any_probe_got_a_response(probe: PortProbe, is_responding: bool) -> None:
    gone = UnreachableMember("ap", "", "timeout")
    everyone = [replies("eu", 9), Replies(gone, gone, gone)]
    links = (link("eu", "ap", problem=NOT_LISTENING), probe)
    status = ClusterStatus(
        cluster_id="id",
        cluster_version=11,
        reported_by="eu",
        has_quorum=True,
        tolerated_failures=0,
        survives_region_loss={},
        members=tuple(member_row(None, reply, everyone, links) for reply in everyone),
        links=links,
    )

    assert status.is_responding("ap") == is_responding
    assert status.is_responding("eu")


@pytest.mark.parametrize(("problem", "answers_calls"), [("", True), (FOREIGN, True), (ISOLATED, False)])
def test_isolated_member_is_not_expected_to_answer_calls(problem: str, answers_calls: bool) -> None:
    probe = msgspec.structs.replace(link("eu", "ap", problem=problem), responded=True)
    assert probe.target_answers_calls == answers_calls


async def test_standalone_node_reports_itself(tmp_path: Path) -> None:
    async with managed_node(tmp_path) as node:
        status = await node.get("/cluster/status")
    assert [(row["member"], row["role"]) for row in status["members"]] == [("eu-1", "standalone")]
    assert (status["tolerated_failures"], status["survives_region_loss"], status["links"]) == (0, {"eu": False}, [])


async def test_node_that_joins_during_the_queries_reports_the_id_of_its_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    joined = Membership("c" * 32, 1, (Member("eu", "eu", voter=True),))

    async def join_meanwhile(services: Services) -> dict[str, Replies]:
        received = await _query_members(services)
        monkeypatch.setattr(type(services.members), "membership", joined)
        return received

    monkeypatch.setattr("node.features.operations.members.status._query_members", join_meanwhile)
    async with managed_node(tmp_path) as node:
        assert (await node.get("/cluster/status"))["cluster_id"] == joined.cluster_id
