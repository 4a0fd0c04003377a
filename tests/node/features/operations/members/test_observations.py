"""Every report tells a member that is late from one that has no leader, and from one that refuses connections."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from chaos.drills.plan import require_healthy
from chaos.drills.spec import ClusterNotReady
from consensus.model.members import Member
from node.cluster.client import UnreachableMember
from node.features.operations.members.cli.listing import _connection_problems
from node.features.operations.members.cli.status import format_status, member_state
from node.features.operations.members.diagnosis import check_cluster
from node.features.operations.members.links import NOT_LISTENING, SILENT, PortProbe
from node.features.operations.members.status import (
    ClusterStatus,
    MemberInspection,
    Replies,
    conclusive_links,
    member_row,
)
from node.features.operations.members.upgrade import MemberVersion
from node.features.operations.members.upgrade_order import stop_obstacles
from node.features.operations.regions.api import RegionList
from node.schemas.leases import LeaseReport
from node.schemas.replication import MemberLeases
from node.schemas.status import CheckResult
from tests.support.console.client import Browser, Document
from tests.support.management import managed_node

LATE = UnreachableMember("eu", "eu", "no response within 4 s")
BUSY = MemberLeases("eu", "eu", "unresponsive", "no response from the metadata server within 2 s")


def answers(name: str, leader: str | None = "eu") -> Replies:
    report = LeaseReport(
        leader=leader,
        term=1,
        lease_seconds=2,
        reason="",
        stable=1,
        applied=1,
        confirmed_seconds_ago=0,
        partitioned=leader is None,
        draining=False,
        leadership=None,
    )
    leases = MemberLeases(name, name, "ok", leases=report)
    return Replies(MemberVersion(name, name, "1.0.0"), leases, MemberInspection(name, name, leases=leases))


VERSION = answers("eu").version
SILENCE = Replies(LATE, LATE, LATE)
BUSY_SERVER = Replies(VERSION, BUSY, MemberInspection("eu", "eu", leases=BUSY))


def cluster(eu: Replies, raft_problem: str = "") -> ClusterStatus:
    """Return the status of a cluster in which us and ap follow eu."""
    everyone = [eu, answers("us"), answers("ap")]
    links = (PortProbe("us", "eu", "raft", "eu:7000", raft_problem),)
    rows = [member_row(Member(reply.version.member, "", voter=True), reply, everyone, links) for reply in everyone]
    return ClusterStatus("id", 19, "us", True, 0, {}, tuple(rows), links=links)


@pytest.mark.parametrize(
    ("eu", "raft_problem", "state", "observation"),
    [
        (BUSY_SERVER, "", "timeout", f"did not answer in time: {BUSY.reason}"),
        (
            Replies(VERSION, LATE, MemberInspection("eu", "eu")),
            "",
            "timeout",
            "did not answer in time: its state was not confirmed within 3 s",
        ),
        (SILENCE, SILENT, "timeout", f"did not answer in time: cannot reach eu:7000: {SILENT}"),
        (SILENCE, NOT_LISTENING, "refused", "refused the connection: cannot reach eu:7000: connection refused"),
        (BUSY_SERVER, NOT_LISTENING, "refused", "refused the connection: cannot reach eu:7000: connection refused"),
        (SILENCE, "no route to host", "unreachable", "is unreachable: cannot reach eu:7000: no route to host"),
        (answers("eu", None), "", "waiting", "has no leader: it is not in contact with a leader"),
        (
            Replies(LATE, LATE, answers("eu", None).inspection),
            "",
            "waiting",
            "has no leader: it is not in contact with a leader",
        ),
    ],
)
def test_commands_report_what_was_observed(eu: Replies, raft_problem: str, state: str, observation: str) -> None:
    status = cluster(eu, raft_problem)

    assert member_state(status.members[0]) == state
    assert f"eu: {observation}" in format_status(status, None, ())
    assert ("eu", observation) in _connection_problems(status)
    assert stop_obstacles(status, "us", allow_downtime=True) == [f"eu {observation}"]
    with pytest.raises(ClusterNotReady) as refusal:
        require_healthy(status, RegionList(()))
    assert str(refusal.value) == f"a drill needs a healthy cluster, but eu {observation}"


@pytest.mark.parametrize(
    "eu",
    [
        Replies(LATE, LATE, answers("eu").inspection),
        Replies(VERSION, BUSY, answers("eu").inspection),
        Replies(VERSION, BUSY, MemberInspection("eu", "eu", reaches_quorum=True, leases=BUSY)),
    ],
)
def test_leader_that_misses_one_query_but_answers_another_is_up(eu: Replies) -> None:
    row = cluster(eu).members[0]
    assert (row.role, row.up, row.failure, row.reason) == ("leader", True, None, "")


def test_busy_leader_keeps_its_role_and_doctor_reports_the_delay() -> None:
    status = cluster(BUSY_SERVER)
    assert status.members[0].role == "leader"
    assert f"eu did not answer in time: {BUSY.reason}" in [finding.problem for finding in check_cluster(status, 0)]


def test_late_confirmation_is_not_reported_as_a_lost_quorum() -> None:
    status = replace(cluster(BUSY_SERVER), has_quorum=False)
    reports = [
        " ".join(format_status(status, None, ())),
        " ".join(map(str, check_cluster(status, 0))),
        " ".join(stop_obstacles(status, "eu", allow_downtime=False)),
    ]
    for report in reports:
        assert "the cluster did not confirm a quorum in time" in report
        assert "no quorum" not in report


@pytest.mark.parametrize(
    ("eu", "raft_problem", "label"),
    [
        (BUSY_SERVER, "", "No answer in time"),
        (SILENCE, NOT_LISTENING, "Connection refused"),
        (answers("eu", None), "", "No leader"),
    ],
)
async def test_console_reports_what_was_observed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, eu: Replies, raft_problem: str, label: str
) -> None:
    status = cluster(eu, raft_problem)
    async with managed_node(tmp_path) as api:
        monkeypatch.setattr("node.console.view.View.soon", answer_with(status))
        assert label in Document(await Browser(api, "http://127.0.0.1:5000").get("/ui/operations")).text


def answer_with(status: ClusterStatus) -> AsyncMock:
    """Return a replacement for `View.soon` that discards the page's query."""
    return AsyncMock(side_effect=lambda query: query.close() or (status, {}))


@pytest.mark.parametrize(
    ("problem", "load", "is_reported"),
    [(SILENT, "warning", False), (SILENT, "ok", True), (NOT_LISTENING, "warning", True)],
)
def test_late_answer_of_a_busy_member_is_no_broken_link(problem: str, load: str, is_reported: bool) -> None:
    link = PortProbe("us", "eu", "peer_api", "eu:5001", problem)
    prober = MemberInspection("us", "us", links=(link,))
    target = MemberInspection("eu", "eu", checks=(CheckResult("load", load),))
    assert conclusive_links([prober, target]) == ((link,) if is_reported else ())
