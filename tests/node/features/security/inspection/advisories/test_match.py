"""The matching of package URLs against hand-written records."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest

from node.features.security.inspection.advisories import match as matching
from node.features.security.inspection.model import MatchRequest, PackageMatches
from tests.support.security.advisories import CVSS_VECTORS, index_files, osv_record, osv_zip

Record = dict[str, Any]
Match = Callable[..., list[PackageMatches]]
DEMO, DEBIAN = "pkg:pypi/demo@1", "pkg:deb/debian/demo@1?distro=debian-11"
ONE, TWO = "CVE-2024-0001", "CVE-2024-0002"


@pytest.fixture
def match(tmp_path: Path) -> Match:
    def run(records: list[Record], *purls: str) -> list[PackageMatches]:
        index_files(tmp_path / "index", osv_zip(tmp_path / "all.zip", *records))
        return matching.match_packages(MatchRequest(str(tmp_path / "index"), purls))

    return run


def with_entry(ecosystem: str = "PyPI", **fields: Any) -> Record:
    record = osv_record("A", ecosystem, "demo")
    record["affected"][0] |= fields
    return record


def ranges(events: str, kind: str = "ECOSYSTEM") -> list[Record]:
    return [{"type": kind, "events": [dict([each.split("=")]) for each in events.split()]}]


# The ecosystem, the name, the fix, the package URL, an affected version and an unaffected version.
PACKAGES = """
PyPI | Zope.Interface | 5.10 | pypi/zope_interface@{} | 5.10rc1 | 5.10.0
npm | @babel/core | 7.10.0 | npm/%40babel/core@{} | 7.10.0-rc.1 | 7.10.0%2Bbuild
Go | stdlib | 1.22.2 | golang/stdlib@{} | go1.22.1 | 1.22.10
Go | stdlib | 1.21.0-rc.4 | golang/stdlib@{} | 1.21rc2 | 1.21.0%20X:boringcrypto
Go | github.com/A/b | 20.10.0+incompatible | golang/github.com/a/b@{} | v20.9.0%2Bincompatible | v20.10.0
Go | x.org/a/b/v2 | 0.0.0-20220101000000-abc | golang/x.org/a/b@{}#v2 | v0.0.0-20210101000000-fff | v0.1.0
Maven | org.a:core | 2.15.0 | maven/org.a/core@{} | 2.15.0-rc1 | 2.15
RubyGems | rack | 2.2.6.1 | gem/rack@{} | 2.2.6 | 2.2.6.1
crates.io | time | 0.2.23 | cargo/time@{} | 0.2.9 | 0.2.23
NuGet | Newtonsoft.Json | 13.0.1 | nuget/newtonsoft.json@{} | 13.0.1-beta1 | 13.0.1.0
Packagist | a/b | 2.4.3-p1 | composer/a/b@{} | v2.4.3 | 2.4.3-p2
Debian:11 | glibc | 2.31-13+deb11u3 | deb/debian/libc6@{}?distro=debian-11.9&upstream=glibc | 2.31-13 | 2.31-14
Debian:11 | util | 2.36-8 | deb/debian/bsd@1:2.36-7?distro=debian-11&upstream=util%40{} | 2.36-8~bpo1 | 2.36-8
Ubuntu:22.04:LTS | zlib | 1:1.2-2ubuntu9.2 | deb/ubuntu/zlib@{}?distro=ubuntu-22.04 | 1.3-1 | 1:1.2-2ubuntu9.10
Ubuntu:Pro:18.04:LTS | a | 1-1+esm1 | deb/ubuntu/a@{}?distro=ubuntu-18.04 | 1-1 | 1-1%2Besm1
Alpine:v3.19 | openssl | 3.1.4-r10 | apk/alpine/libssl3@{}?distro=alpine-3.19.1&upstream=openssl | 3.1.4-r9 | 3.1.10-r0
Alpine:v3.19 | musl | 1.2.4_git20230717-r5 | apk/alpine/musl@{}?distro=alpine-3.19.1 | 1.2.4-r9 | 1.2.4_p1-r0
Wolfi | glibc | 2.38-r5 | apk/wolfi/ld-linux@{}?distro=wolfi-20230201&upstream=glibc | 2.38-r4 | 2.38-r5
Chainguard | a | 2-r1 | apk/chainguard/a@{}?distro=chainguard-20230214&upstream=b | 2-r0 | 2-r1
AlmaLinux:9 | libs | 1:3.0-27.el9 | rpm/almalinux/libs@{}?epoch=1&distro=almalinux-9.4&upstream=a | 3.0-9.el9 | 3.0-28
Rocky Linux:9 | a-b | 1:3-2.el9 | rpm/rocky/c@{0}?epoch=1&distro=rocky-9.4&upstream=a-b-{0}.src.rpm | 3-1.el9 | 3-2.el9
"""


@pytest.mark.parametrize("row", PACKAGES.strip().splitlines(), ids=lambda row: row.partition(" | ")[0])
def test_ecosystem(match: Match, row: str) -> None:
    ecosystem, name, fixed, purl, *versions = row.split(" | ")
    old, new = match([osv_record("A", ecosystem, name, fixed=fixed)], *(f"pkg:{purl.format(v)}" for v in versions))
    assert ([each.fixed_in for each in old.advisories], old.not_covered) == ([fixed], "")
    assert new == PackageMatches()


@pytest.mark.parametrize(
    ("events", "expected"),  # For versions 1 to 5: the fix, "+" if there is none, or "-" if it is not affected.
    [
        ("introduced=2", "-++++"),
        ("introduced=0 fixed=0", "-----"),
        ("introduced=2 last_affected=4", "-+++-"),
        ("last_affected=3 introduced=3", "--+--"),
        ("fixed=5 introduced=4 fixed=2 introduced=0", "2--5-"),
        ("introduced=3 fixed=5 introduced=2 fixed=3", "-555-"),
        ("introduced=3 fixed=3", "-----"),
        ("introduced=0 limit=2 limit=4", "+++--"),
        ("introduced=2 limit=3 limit=*", "-++++"),
    ],
)
@pytest.mark.parametrize("kind", ["ECOSYSTEM", "SEMVER"])
def test_range(match: Match, events: str, expected: str, kind: str) -> None:
    results = match([with_entry(ranges=ranges(events, kind))], *(f"pkg:pypi/demo@{n}" for n in range(1, 6)))
    assert "".join((each.advisories[0].fixed_in or "+") if each.advisories else "-" for each in results) == expected
    assert not any(each.not_covered for each in results)


@pytest.mark.parametrize("unusable", [[], ranges("introduced=0", "GIT"), ranges("introduced=0 fixed=1.x")])
def test_listed_versions_replace_an_unusable_range(match: Match, unusable: list[Record]) -> None:
    listed, other = match([with_entry(ranges=unusable, versions=["1.0"])], DEMO, "pkg:pypi/demo@2")
    assert (len(listed.advisories), listed.not_covered, other) == (1, "", PackageMatches())
    [result] = match([with_entry(ranges=unusable), osv_record("B", "PyPI", "demo")], DEMO)
    assert [each.id for each in result.advisories] == ["B"]
    assert result.not_covered == "advisory A has no versions that can be evaluated"


@pytest.mark.parametrize(("ecosystem", "prefix"), [("Go", "pkg:golang"), ("npm", "pkg:npm")])
def test_missing_version_matters_only_if_advisories_name_the_package(match: Match, ecosystem: str, prefix: str) -> None:
    record = with_entry(ecosystem, ranges=ranges("introduced=0 fixed=2.0.0", "SEMVER"))
    named, other = match([record], f"{prefix}/demo", f"{prefix}/other")
    assert (named.not_covered, other) == ("the package has no version", PackageMatches())


def test_listed_version_outside_the_ranges_is_affected(match: Match) -> None:
    assert match([with_entry(ranges=ranges("introduced=2"), versions=["1"])], DEMO)[0].advisories


def test_packages_that_cannot_be_judged(match: Match) -> None:
    reasons = {
        "pkg:npm/demo@1.0.0": "no advisories for npm have been imported",
        DEBIAN: "no advisories for Debian:11 have been imported",
        "pkg:deb/ubuntu/demo@1?distro=ubuntu-22.04": "no advisories for Ubuntu:22.04 have been imported",
        "pkg:cran/demo@1": "packages of type cran are not supported",
        "pkg:deb/debian/demo@1": "the distribution of the package is unknown or not supported",
        "pkg:deb/debian/demo@1?distro=debian": "the distribution debian is unknown or not supported",
        "pkg:rpm/fedora/demo@1?distro=fedora-40": "the distribution fedora-40 is unknown or not supported",
        "pkg:pypi/other": "the package has no version",
        "pkg:pypi/other@1.x": "the version 1.x cannot be parsed",
        "pkg:maven/a/b@UNKNOWN": "the version UNKNOWN cannot be parsed",
        **dict.fromkeys(["", "demo", "pkg:pypi/", "pkg:pypi/a@1?b"], "the package URL is malformed"),
        "pkg:pypi/other@1": "",
    }
    names = ("PyPI", "Maven", "Debian:12", "Ubuntu:Pro:FIPS:22.04:LTS")
    records = [osv_record(f"A-{number}", name, "demo") for number, name in enumerate(names)]
    assert match(records, *reasons) == [PackageMatches(not_covered=each) for each in reasons.values()]


def test_record_shared_with_another_ecosystem_matches_but_does_not_cover_it(match: Match) -> None:
    shared = with_entry()
    shared["affected"] += with_entry("npm")["affected"]
    python, npm = match([shared, osv_record("B", "PyPI", "other")], DEMO, "pkg:npm/demo@1.0.0")
    assert (python.not_covered, npm.not_covered) == ("", "no advisories for npm have been imported")
    assert python.advisories == npm.advisories != ()


def test_aliases_merge(match: Match) -> None:
    records = [
        osv_record("A", "PyPI", "demo", fixed="1.9", severity="high"),
        osv_record("B", "PyPI", "demo", fixed="1.10", severity="low", aliases=[ONE], summary="x" * 200),
        osv_record("C", "PyPI", "demo", aliases=["A", "B", *(f"Z-{n}" for n in range(20))]),
        osv_record("D", "PyPI", "demo", related=[ONE]),
    ]
    merged, other = match(records, DEMO)[0].advisories
    assert (merged.id, merged.severity, merged.score, merged.fixed_in) == (ONE, "high", 7.5, "1.10")
    assert (merged.aliases[:3], len(merged.aliases), other.id) == (("A", "B", "C"), 10, "D")
    assert match(records[1:2], DEMO)[0].advisories[0].summary == "x" * 157 + "..."


@pytest.mark.parametrize("field", ["aliases", "upstream", "related"])
def test_distribution_advisory_gives_one_result_per_cve(match: Match, field: str) -> None:
    records = [
        osv_record("DSA-1", "Debian:11", "demo", fixed="2") | {field: [ONE, TWO]},
        osv_record(f"DEBIAN-{ONE}", "Debian:11", "demo", severity="high", upstream=[ONE], related=[TWO]),
    ]
    found = [(each.id, each.aliases, each.severity, each.fixed_in) for each in match(records, DEBIAN)[0].advisories]
    assert found == [(ONE, (f"DEBIAN-{ONE}", "DSA-1"), "high", "2"), (TWO, ("DSA-1",), "unknown", "2")]


def test_missing_severity_comes_from_a_record_about_only_that_cve(match: Match) -> None:
    records = [
        osv_record("A", "PyPI", "demo", aliases=[ONE]),
        osv_record("B", "npm", "other", aliases=[ONE], severity="medium"),
        osv_record("C", "Go", "other", aliases=[ONE], severity="low"),
        osv_record("D", "AlmaLinux:9", "other", related=[ONE, TWO], severity="critical"),
    ]
    assert [(each.severity, each.score) for each in match(records, DEMO)[0].advisories] == [("medium", 5.3)]


V4 = "CVSS:4.0/AV:N/AC:L/AT:N/PR:N/UI:N/VC:H/VI:H/VA:H/SC:N/SI:N/SA:N"


@pytest.mark.parametrize(
    ("record", "severity", "score"),
    [
        (with_entry(severity=[{"type": "CVSS_V2", "score": "AV:N/AC:L/Au:N/C:C/I:C/A:C"}]), "high", 10),
        (with_entry(severity=[{"type": "CVSS_V3", "score": CVSS_VECTORS["low"]}]), "low", 3.7),
        (with_entry() | {"severity": [{"type": "CVSS_V4", "score": V4}]}, "critical", 9.3),
        (with_entry(severity=[{"type": "CVSS_V3", "score": "?"}, {"type": "Ubuntu", "score": "high"}]), "high", None),
        (with_entry() | {"database_specific": {"severity": "MODERATE"}}, "medium", None),
        (with_entry(ecosystem_specific={"ubuntu_priority": "negligible"}), "low", None),
        (with_entry(ecosystem_specific={"urgency": "medium**"}), "medium", None),
        (with_entry(ecosystem_specific={"urgency": "not yet assigned"}), "unknown", None),
        (with_entry() | {"summary": "Important: demo security update"}, "high", None),
        (with_entry() | {"id": "MAL-2024-1"}, "critical", None),
    ],
)
def test_severity(match: Match, record: Record, severity: str, score: float | None) -> None:
    assert [(each.severity, each.score) for each in match([record], DEMO)[0].advisories] == [(severity, score)]


@pytest.mark.parametrize(("limit", "complete"), [(8000, True), (3000, True), (500, False)])
def test_large_result_is_reduced(match: Match, monkeypatch: pytest.MonkeyPatch, limit: int, complete: bool) -> None:
    monkeypatch.setattr(matching, "MAX_RESULT_BYTES", limit)
    records = [osv_record(f"A-{n}", "PyPI", "demo", aliases=[f"B-{n:030}"], summary="x" * 160) for n in range(100)]
    [result] = match([*records, osv_record("Z", "PyPI", "demo", severity="critical")], DEMO)
    assert len(msgspec.msgpack.encode(result)) < limit
    assert (len(result.advisories) == 101, not result.not_covered) == (complete, complete)
    assert (result.advisories[-1].id, bool(result.advisories[0].aliases)) == ("Z", limit == 8000)


def test_local_python_build_has_the_vulnerabilities_of_its_release(match: Match) -> None:
    for fields in ({"ranges": ranges("introduced=0 last_affected=1")}, {"ranges": [], "versions": ["1"]}):
        assert match([with_entry(**fields)], f"{DEMO}%2Bcpu")[0].advisories
