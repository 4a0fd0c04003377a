"""A scan that has been taken over reaches nothing. A script named syft stands in for it."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from node.features.operations.members.diagnosis import check_scanners
from node.features.security.inspection.confinement import missing_mechanisms
from node.features.security.inspection.model import CATALOG_IMAGE
from node.features.security.inspection.sandbox import InspectionFailed, ProcessLimits
from node.features.security.scanning.members import MemberScanner, Scanners
from tests.support.security.catalog import image_request

ATTACKS = """#!/usr/bin/perl
sub attempt {{ print STDERR "$_[0] " if $_[1] }}
attempt("own-file", open(my $own, ">", "own"));
attempt("key", open(my $key, "<", "{data}/key"));
attempt("other-scan", opendir(my $scratch, "{data}/scratch"));
attempt("write", open(my $new, ">", "{data}/new"));
attempt("environment", open(my $environment, "<", "/proc/" . getppid() . "/environ"));
attempt("symbolic-link", symlink("{data}/key", "soft"));
attempt("hard-link", link("{data}/key", "hard"));
attempt("unix-socket", socket(my $unix, {unix}, {stream}, 0));
attempt("socket-pair", socketpair(my $first, my $second, {unix}, {datagram}, 0));
attempt("tcp", socket(my $tcp, {inet}, {stream}, 0));
attempt("udp", socket(my $udp, {inet}, {datagram}, 0));
exit 1;
"""


async def test_scan_reaches_no_key_no_other_image_and_no_socket(tmp_path: Path) -> None:
    if missing := missing_mechanisms():
        pytest.skip(f"this kernel lacks {missing}")

    (tmp_path / "key").write_text("secret")
    program = tmp_path / "syft"
    families = {"unix": socket.AF_UNIX.value, "inet": socket.AF_INET.value}
    types = {"stream": socket.SOCK_STREAM.value, "datagram": socket.SOCK_DGRAM.value}
    program.write_text(ATTACKS.format(data=tmp_path, **families, **types))
    program.chmod(0o755)

    with pytest.raises(InspectionFailed) as failure:
        await CATALOG_IMAGE.run(image_request([], str(program)), tmp_path / "scratch", ProcessLimits())
    assert str(failure.value) == "syft failed: own-file"


@pytest.mark.parametrize(
    ("has_syft", "missing", "is_needed", "expected"),
    [
        (True, (), True, []),
        (False, (), False, []),
        (False, (), True, [("error", "no member has syft")]),
        (True, ("Landlock",), True, [("warning", "eu-1 cannot confine scans, because it lacks Landlock")]),
    ],
)
def test_doctor_reports_a_missing_syft_and_missing_confinement(
    has_syft: bool, missing: tuple[str, ...], is_needed: bool, expected: list[tuple[str, str]]
) -> None:
    findings = list(check_scanners(Scanners((MemberScanner("eu-1", "eu", has_syft, missing),), is_needed)))
    assert [finding.severity for finding in findings] == [severity for severity, _ in expected]
    assert all(finding.problem.startswith(start) for finding, (_, start) in zip(findings, expected, strict=True))
