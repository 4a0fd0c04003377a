"""Tests for the findings of `meridian doctor`."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from fnmatch import fnmatchcase
from itertools import permutations, product
from typing import Any, get_args

import msgspec
import pytest

from node.config.schema import Config
from node.features.operations.members import diagnosis
from node.features.operations.members.diagnosis import DiskFacts
from node.features.operations.members.findings import Finding
from node.features.operations.members.links import ONE_WAY, SILENT, Port, PortProbe
from node.features.operations.members.status import ClusterStatus, MemberRow
from node.features.placement.copies.api import BlobSafety
from node.features.security.advisories.api import AdvisoryStatus, FeedStatus
from node.runtime.alarm import Alarm
from node.schemas.status import CheckResult


def config(**sections: Any) -> Config:
    return msgspec.convert(sections, Config)


def expect(findings: Iterable[Finding], *expected: str) -> None:
    """Check that each finding, as "severity: problem fix", matches one text in which * stands for anything."""
    lines = [f"{each.severity}: {each.problem} {each.fix}" for each in findings]
    assert len(lines) == len(expected), lines
    assert all(fnmatchcase(line, f"{pattern}*") for line, pattern in zip(lines, expected, strict=True)), lines


def test_disk_findings() -> None:
    expect(diagnosis.check_disk(config(), DiskFacts("ext4", 0.001)))
    expect(diagnosis.check_disk(config(), DiskFacts("ext4", 0.2)), "warning: *200 ms")
    expect(diagnosis.check_disk(config(), DiskFacts("tmpfs", 0)), "warning: *tmpfs")
    expect(diagnosis.check_free_space(config(), 1 << 40))
    expect(diagnosis.check_free_space(config(), 1 << 20), "error: *1 MiB free")
    expect(diagnosis.check_free_space(config(), 2560 << 20), "warning: *2560 MiB free")


def test_risky_settings() -> None:
    expect(diagnosis.check_settings(config()))
    expect(diagnosis.check_settings(config(cluster={"address": "10.0.0.1:5200"})))
    other_port = config(cluster={"address": "10.0.0.1:5200/5301"})
    expect(
        diagnosis.check_settings(other_port), "hint: cluster.address has the port 5301, but listen.peer_api has 5300"
    )
    risky = config(
        cluster={"address": "10.0.0.1:5200"},
        auth={"mode": "none"},
        listen={"peer_api": "127.0.0.1:5300", "address": "0.0.0.0:5000"},
        storage={"scrub_bytes_per_second": 0},
    )
    expect(
        diagnosis.check_settings(risky),
        "error: listen.peer_api is the loopback*Remove listen.peer_api",
        "warning: any client",
        "warning: scrubbing",
    )


@pytest.mark.parametrize(
    ("skew", "expected"), [(2, []), (-9, ["warning: *us is 9 s behind that of eu"]), (400, ["error: *400 s ahead of"])]
)
def test_clock_skew_is_reported_once_per_pair(skew: float, expected: list[str]) -> None:
    pairs = [("us", "eu", -skew), ("eu", "us", skew)]
    links = [
        PortProbe(source=a, target=b, port="peer_api", address="", skew_seconds=seconds) for a, b, seconds in pairs
    ]
    expect(diagnosis.check_connections(links), *expected)


@pytest.mark.parametrize(
    ("oldest_seconds", "lost", "expected"),
    [(5, 0, []), (9000, 0, ["warning: 3 blobs (2 MiB) have only one copy"]), (None, 1, ["error: *1 blobs are lost"])],
)
def test_blob_findings(oldest_seconds: float | None, lost: int, expected: list[str]) -> None:
    blobs = BlobSafety(3, 2 << 20, oldest_seconds, lost, 0, (), (), truncated=False, default_copies=2)
    expect(diagnosis.check_blobs(blobs), *expected)


def test_cluster_findings() -> None:
    def row(name: str, days: int, alarm: str = "") -> MemberRow:
        expires_ms = days * 86_400_000
        return MemberRow(
            member=name, region="", role="voter", voter=True, up=False, alarm=alarm, certificate_expires_ms=expires_ms
        )

    status = ClusterStatus(
        cluster_id="",
        cluster_version=4,
        reported_by="eu",
        has_quorum=False,
        tolerated_failures=0,
        survives_region_loss={},
        members=(row("ap", -1), row("eu", 3), row("us", 90, Alarm("copied", "it is a copy").message)),
        warnings=("4 voters",),
        links=tuple(
            PortProbe(source=source, target=target, port="raft", address="host:1", problem="refused")
            for source, target in (("eu", "us"), ("eu", "ap"), ("us", "ap"))
        ),
    )
    expect(
        diagnosis.check_cluster(status, 0),
        "error: eu refuses writes, because it cannot reach ap, us, which may have a quorum",
        "warning: 4 voters",
        "error: the certificate of ap has expired",
        "warning: the certificate of eu expires in 3.0 days",
        "error: us has halted: it is a copy It rejoins by itself*admin clear-alarm",
        "error: eu, us cannot reach the Raft port of ap at host:1: refused",
    )
    removed = msgspec.structs.replace(status, reported_by="us", removed=True)
    expect(diagnosis.check_cluster(removed, 0), "error: us has halted")

    def with_modes(*modes: str) -> ClusterStatus:
        members = (msgspec.structs.replace(r, auth_mode=mode) for r, mode in zip(status.members, modes, strict=True))
        return msgspec.structs.replace(status, members=tuple(members))

    expect(diagnosis.check_access(with_modes("rbac", "none", "")), 'warning: auth.mode is "none" on eu, where')
    expect(diagnosis.check_access(with_modes("rbac", "rbac", "")))
    expect(diagnosis.check_access(with_modes("none", "none", "none")))


def member(name: str, *checks: CheckResult) -> MemberRow:
    return MemberRow(member=name, region=name, role="voter", voter=True, up=True, checks=checks)


def probe(source: str, target: str, port: Port, problem: str = "", skew: float = 0.0) -> PortProbe:
    return PortProbe(source=source, target=target, port=port, address="host:1", problem=problem, skew_seconds=skew)


def diagnose(*members: MemberRow, links: Iterable[PortProbe] = (), has_quorum: bool = True) -> Iterable[Finding]:
    status = ClusterStatus(
        cluster_id="",
        cluster_version=11,
        reported_by="eu",
        has_quorum=has_quorum,
        tolerated_failures=0,
        survives_region_loss={},
        members=members,
        links=tuple(links),
    )
    return diagnosis.check_cluster(status, 0)


def test_failed_metadata_server_is_not_blamed_on_the_firewall() -> None:
    us = member("us", CheckResult("metadata", "failed", "its WAL is corrupt", "Rejoin."), CheckResult("store", "ok"))
    links = [probe("eu", "us", "raft", "connection refused"), probe("eu", "ap", "raft", "no response within 3 s")]
    expect(
        diagnose(member("eu"), us, member("ap"), links=links),
        "error: us: its WAL is corrupt Rejoin.",
        "error: eu cannot reach the Raft port of ap*firewall",
    )


def test_member_that_accepts_connections_without_responding_is_reported_as_hung() -> None:
    (finding,) = diagnose(member("eu"), member("us"), links=[probe("eu", "us", "peer_api", SILENT)])
    assert "hung or stopped" in finding.fix
    assert "firewall" not in finding.fix


def test_full_disks_of_a_majority_do_not_lead_to_advice_to_recover_the_cluster() -> None:
    checks = (CheckResult("disk", "degraded", "it is full", "Free space."), CheckResult("cluster", "failed", "no"))
    expect(
        diagnose(member("eu", *checks), has_quorum=False),
        "error: *no quorum*Correct the other errors",
        "error: eu: it is full Free space.",
    )


@pytest.mark.parametrize("wrong", ["ap", "us"])
def test_wrong_clock_that_breaks_tls_is_named_instead_of_the_ports(wrong: str) -> None:
    others = sorted({"eu", "us", "ap"} - {wrong})
    links = [probe(source, wrong, "raft", "TLS failed") for source in others]
    links += [probe(source, wrong, "peer_api", "TLS failed", 100 * 86400) for source in others]
    expected = f"error: the clock of {wrong} is 100 d ahead of that of {', '.join(others)} *of {wrong} with NTP"
    expect(diagnose(links=links), expected)


def test_clock_that_its_own_check_reports_is_reported_once() -> None:
    eu = member("eu", CheckResult("clock", "warning", "the clock is 120 s ahead", "Use NTP."))
    links = [probe("eu", target, "peer_api", skew=-120) for target in ("us", "ap")]
    expect(diagnose(eu, links=links), "warning: eu: the clock is 120 s ahead Use NTP.")


def mesh(problems: Mapping[str, str], round_trips_ms: Mapping[str, int] | None = None) -> list[PortProbe]:
    """Return the probes of both ports between three members. The keys name a direction, such as "eu>ap"."""
    links = []
    for (source, target), port in product(permutations(("ap", "eu", "us"), 2), get_args(Port)):
        problem = problems.get(f"{source}>{target}", "")
        round_trip_ms = None if problem else (round_trips_ms or {}).get(f"{source}>{target}", 80)
        links.append(PortProbe(source, target, port, "host:1", problem, 0.0, not problem, round_trip_ms))
    return links


@pytest.mark.parametrize(
    ("links", "expected"),
    [
        (mesh({}, {"eu>ap": 350, "us>ap": 350}), []),
        (mesh({}, {"eu>ap": 900, "ap>us": 910}), ["warning: ap is slow to reach: *900 ms to eu, 910 ms to us"]),
        (mesh({}, {"eu>ap": 900}), ["warning: the link between ap and eu is slow"]),
        (mesh({"us>ap": ONE_WAY, "ap>us": "timeout"}), ["error: packets from us to ap in region asia are lost"]),
        (mesh({"us>ap": "timeout", "ap>us": "timeout"}), ["error: ap in region asia and us *cannot reach each other"]),
        (mesh({"us>ap": SILENT}), ["error: us cannot reach *works from eu*from us to ap"] * 2),
        (mesh({"us>ap": "timeout", "eu>ap": "timeout"}), ["error: eu, us cannot reach *ap is running, and its"] * 2),
    ],
)
def test_links_are_judged_by_the_probes_of_all_members(links: list[PortProbe], expected: list[str]) -> None:
    ap = msgspec.structs.replace(member("ap"), region="asia")
    expect(diagnose(ap, member("eu"), member("us"), links=links), *expected)


def test_member_that_has_lost_only_the_leader_does_not_blame_the_quorum() -> None:
    eu = member("eu", CheckResult("cluster", "failed", "no leader"))
    leader = msgspec.structs.replace(member("us"), role="leader")
    expect(
        diagnose(member("ap"), eu, leader, links=mesh({"eu>us": "timeout", "us>eu": "timeout"})),
        "error: eu: it is cut off from the leader us*the other members have a quorum",
        "error: eu and us are running, but cannot reach each other",
    )


@pytest.mark.parametrize(
    ("responding", "silent", "expected"),
    [
        ("eu", "ap us", "eu refuses writes, because it cannot reach ap, us, which may have a quorum"),
        ("eu sa", "af ap us", "eu refuses writes, because it cannot reach af, ap, us, which may have a quorum"),
        ("eu", "us", "the cluster has no quorum"),
    ],
)
def test_minority_cannot_know_whether_the_others_have_a_quorum(responding: str, silent: str, expected: str) -> None:
    rows = [member(name, CheckResult("store", "ok")) for name in responding.split()]
    (finding,) = diagnose(*rows, *map(member, silent.split()), has_quorum=False)
    assert finding.problem.startswith(expected)
    assert "recover" not in finding.fix


def test_failing_resource_of_a_project_is_a_warning_and_a_paused_one_is_ignored() -> None:
    states = [{"name": "a", "project": "pay", "error": "timeout"}, {"name": "b", "state": "paused", "error": "timeout"}]
    expect(diagnosis.check_states("Webhook", states), "warning: Webhook pay/a does not work: timeout*--project pay")


def test_unreachable_blobs_need_not_be_pushed_again() -> None:
    (finding,) = diagnosis.check_blobs(BlobSafety(0, 0, None, 0, 2, (), (), truncated=False, default_copies=2))
    assert "again" not in finding.fix


def test_failing_sources_and_matching_are_reported() -> None:
    feeds = tuple(
        FeedStatus(name, is_synced=True, origin="", records={}, skipped=0, updated=None, checked=None, problem=problem)
        for name, problem in (("npm", ""), ("pypi", "cannot sync"))
    )
    status = AdvisoryStatus(feeds, matching="failing", error="a part is lost")
    expect(diagnosis.check_advisories(status), "warning: feed pypi: cannot sync", "warning: *a part is lost")
