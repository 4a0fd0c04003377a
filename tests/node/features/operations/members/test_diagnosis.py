"""Tests for the findings of `meridian doctor`."""

from __future__ import annotations

from collections.abc import Iterable
from fnmatch import fnmatchcase
from typing import Any

import msgspec
import pytest

from consensus.model.members import Member, Membership
from node.config.schema import Config
from node.features.operations.members import diagnosis
from node.features.operations.members.diagnosis import DiskFacts, Finding
from node.features.operations.members.links import PortProbe
from node.features.operations.members.status import ClusterStatus, MemberRow
from node.features.placement.copies.api import BlobSafety
from node.runtime.alarm import Alarm

EU, US = "node-1=10.0.0.1:5200", "us=10.0.0.2:5200"
MEMBERSHIP = Membership(
    "id",
    1,
    tuple(
        Member(name, name, "", f"10.0.0.{n}:5200", f"10.0.0.{n}:5300", True) for n, name in ((1, "node-1"), (2, "us"))
    ),
)


def config(**sections: Any) -> Config:
    return msgspec.convert(sections, Config)


def expect(findings: Iterable[Finding], *expected: str) -> None:
    """Check that each finding, as "severity: problem fix", matches one text in which * stands for anything."""
    lines = [f"{each.severity}: {each.problem} {each.fix}" for each in findings]
    assert len(lines) == len(expected), lines
    assert all(fnmatchcase(line, f"{pattern}*") for line, pattern in zip(lines, expected, strict=True)), lines


def test_disk_findings() -> None:
    expect(diagnosis.check_disk(config(), DiskFacts("ext4", 1 << 40, 0.001)))
    expect(diagnosis.check_disk(config(), DiskFacts("ext4", 1 << 20, 0.2)), "error: *1 MiB free", "warning: *200 ms")
    expect(diagnosis.check_disk(config(), DiskFacts("tmpfs", 1 << 29, 0)), "warning: *512 MiB free", "warning: *tmpfs")


def test_risky_settings() -> None:
    expect(diagnosis.check_settings(config()))
    expect(diagnosis.check_settings(config(cluster={"members": ["node-1=127.0.0.1:5200"]})))
    risky = config(
        cluster={"members": [EU]},
        listen={"raft": "0.0.0.0:5200", "address": "0.0.0.0:5000"},
        storage={"scrub_bytes_per_second": 0},
    )
    expect(
        diagnosis.check_settings(risky),
        'error: listen.peer_api is the loopback*listen.peer_api = "0.0.0.0:5300"',
        "warning: any client",
        "warning: scrubbing",
    )


@pytest.mark.parametrize(
    ("cluster", "expected"),
    [
        ({"members": [EU, US], "bootstrap": "node-1"}, []),
        ({"members": [EU, US, "ap=10.0.0.3:5200"]}, ['hint: cluster.members lists ap*"us=10.0.0.2:5200/5300"']),
        ({"members": [EU, "us=10.9.9.9:5200"]}, ["hint: *different addresses for us"]),
        ({"members": [EU]}, []),
        ({"members": [EU], "bootstrap": "node-1"}, ["error: *second, empty cluster"]),
    ],
)
def test_member_list_is_compared_with_the_membership(cluster: dict[str, Any], expected: list[str]) -> None:
    expect(diagnosis.check_member_list(config(cluster=cluster), MEMBERSHIP), *expected)


@pytest.mark.parametrize(
    ("skew", "expected"), [(2, []), (-9, ["warning: *us is 9 s behind that of eu"]), (400, ["error: *400 s ahead of"])]
)
def test_clock_skew_is_reported_once_per_pair(skew: float, expected: list[str]) -> None:
    pairs = [("us", "eu", -skew), ("eu", "us", skew)]
    links = [
        PortProbe(source=a, target=b, port="peer_api", address="", skew_seconds=seconds) for a, b, seconds in pairs
    ]
    expect(diagnosis.check_links(links), *expected)


@pytest.mark.parametrize(
    ("oldest_seconds", "lost", "expected"),
    [(5, 0, []), (9000, 0, ["warning: 3 blobs (2 MiB) have only one copy"]), (None, 1, ["error: *1 blobs are lost"])],
)
def test_blob_findings(oldest_seconds: float | None, lost: int, expected: list[str]) -> None:
    blobs = BlobSafety(3, 2 << 20, oldest_seconds, lost, 0, (), (), truncated=False)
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
        "error: *no quorum*cluster recover",
        "warning: 4 voters",
        "error: the certificate of ap has expired",
        "warning: the certificate of eu expires in 3.0 days",
        "error: us has halted: it is a copy Stop the node*cluster rejoin",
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
