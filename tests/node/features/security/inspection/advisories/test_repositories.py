"""Packages from the other repositories of an ecosystem, and records for one architecture or component."""

import gzip
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from node.features.security.inspection.advisories import index
from node.features.security.inspection.advisories.match import match_packages
from node.features.security.inspection.model import IndexRequest, MatchRequest, PackageMatches
from node.features.security.scanning.coverage import package_gap
from tests.support.security.advisories import convert_file, index_files, osv_record, osv_zip, secdb

Record = dict[str, Any]
Match = Callable[..., list[PackageMatches]]
ONE, TWO, GHSA = "CVE-2024-0001", "CVE-2024-0002", "GHSA-aaaa-bbbb-cccc"
CLEAN = PackageMatches()
ALPINE_MAIN = osv_record(f"ALPINE-{TWO}", "Alpine:v3.19", "nginx", fixed="1-r0", upstream=[TWO])


@pytest.fixture
def match(tmp_path: Path) -> Match:
    def run(records: list[Record], *purls: str) -> list[PackageMatches]:
        index_files(tmp_path / "index", osv_zip(tmp_path / "all.zip", *records))
        return match_packages(MatchRequest(str(tmp_path / "index"), purls))

    return run


def fixes(result: PackageMatches) -> dict[str, str]:
    return {advisory.id: advisory.fixed_in for advisory in result.advisories}


def alpine(name: str, version: str = "2-r0", source: str = "") -> str:
    return f"pkg:apk/alpine/{name}@{version}?arch=x86_64&distro=alpine-3.19.1&upstream={source or name}"


def test_without_the_community_feed_only_packages_of_main_are_covered(match: Match) -> None:
    main = [alpine("nginx"), alpine("scanelf", source="pax-utils"), alpine("alpine-keys"), alpine(".python-rundeps")]
    chromium, *others = match([ALPINE_MAIN], alpine("chromium"), *main)
    assert others == [CLEAN] * len(main)

    gap = package_gap(alpine("chromium"), chromium.not_covered)
    assert (gap.reason, gap.ecosystem) == ("no_feed", "Alpine:3.19:community")


def test_the_community_feed_gives_findings_and_covers_the_other_packages(match: Match) -> None:
    by_version = {
        "3-r0": [f"{ONE} XSA-1", "CVE_2024-0002 (regression)"],
        "4-r0": [GHSA],
        "0": ["CVE-2024-3"],
        "5": None,
    }
    rating = osv_record(f"DEBIAN-{ONE}", "Debian:12", "chromium", severity="high", upstream=[ONE])
    records = [ALPINE_MAIN, secdb("v3.19", chromium=by_version), secdb("v3.18", tini={"9-r0": [ONE]}), rating]
    old, new, other = match(
        records, alpine("chromium-lang", source="chromium"), alpine("chromium", "4-r0"), alpine("tini")
    )

    assert (fixes(old), old.not_covered) == ({ONE: "3-r0", TWO: "3-r0", GHSA: "4-r0"}, "")
    assert [advisory.severity for advisory in old.advisories] == ["high", "unknown", "unknown"]
    assert (new, other) == (CLEAN, CLEAN)


def test_the_community_feed_does_not_cover_main(match: Match) -> None:
    [result] = match([secdb("v3.19", chromium={"3-r0": [ONE]})], alpine("musl"))
    assert result.not_covered == "no advisories for Alpine:3.19 have been imported"
    assert match([secdb("v3.19", "main", musl={"1-r0": [ONE]})], alpine("musl")) == [CLEAN]


def test_community_ends_with_the_next_release(match: Match, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(index, "MIN_RECORDS_FOR_TREND", 1)
    records = [ALPINE_MAIN, secdb("v3.19", chromium={"3-r0": [ONE]}), secdb("v3.20", chromium={"9-r0": [TWO]})]
    chromium, *others = match(records, alpine("chromium"), alpine("nginx"), alpine("musl"))
    assert (fixes(chromium), others) == ({ONE: "3-r0"}, [CLEAN, CLEAN])
    assert "only old advisories for Alpine:3.19:community" in chromium.not_covered


def test_edge_and_malformed_files_of_alpine_are_skipped(tmp_path: Path) -> None:
    good = secdb("v3.19", a={"1": [ONE]})
    bad = [good | change for change in ({"distroversion": "edge"}, {"reponame": "os"}, {"packages": [7]})]
    summary, _ = convert_file(osv_zip(tmp_path / "all.zip", good, *bad))
    assert (summary.records, summary.skipped) == ({"Alpine:3.19:community": 1}, 3)


@pytest.mark.parametrize(
    ("ecosystem", "name", "purl"),
    [
        ("Packagist:https://packages.drupal.org/8", "drupal/webform", "pkg:composer/drupal/webform@6.0.0"),
        ("Maven:https://maven.google.com", "androidx.a:b", "pkg:maven/androidx.a/b@6.0.0"),
    ],
)
def test_a_repository_url_is_ignored(match: Match, ecosystem: str, name: str, purl: str) -> None:
    """The schema (https://ossf.github.io/osv-schema/) allows the suffix for these ecosystems."""
    [result] = match([osv_record("A", ecosystem, name, fixed="6.0.5")], purl)
    assert (fixes(result), result.not_covered) == ({"A": "6.0.5"}, "")


def test_a_part_of_an_earlier_release_with_a_repository_url_is_matched(tmp_path: Path) -> None:
    line = (
        b'["osv","A",1.0,[],[],"",[["Packagist:https://packages.drupal.org/8","drupal/a",[0,-1],[],["1.0"],false,[]]]]'
    )
    (tmp_path / "part").write_bytes(gzip.compress(line))
    index.build_index(IndexRequest(str(tmp_path / "index"), {"old": (str(tmp_path / "part"),)}))
    [result] = match_packages(MatchRequest(str(tmp_path / "index"), ("pkg:composer/drupal/a@1.0",)))
    assert (fixes(result), result.not_covered) == ({"A": ""}, "")


def test_a_record_without_a_release_applies_to_each(match: Match) -> None:
    records = [osv_record("A", "Rocky Linux", "a", fixed="2-1"), osv_record("B", "Rocky Linux:9", "other")]
    results = match(records, *(f"pkg:rpm/rocky/a@1-1?distro=rocky-{release}" for release in (9, 8)))
    assert [(fixes(result), bool(result.not_covered)) for result in results] == [
        ({"A": "2-1"}, False),
        ({"A": "2-1"}, True),
    ]


@pytest.mark.parametrize(
    ("purl", "reason"),
    [
        ("deb/debian/a@2-1~bpo12%2B1?distro=debian-12", "unknown_content"),
        ("deb/debian/a@16.4-1.pgdg120%2B1?distro=debian-12", "third_party"),
        ("deb/debian/a@1.27.2-1~bookworm?distro=debian-12", "third_party"),
        ("deb/debian/a@2-1~deb12u1?distro=debian-12", ""),
        ("deb/ubuntu/a@3.0.5-0ubuntu0.1%2BFips2.1?distro=ubuntu-22.04", "unknown_content"),
        ("deb/ubuntu/a@2-1~ppa1?distro=ubuntu-22.04", "third_party"),
        ("deb/ubuntu/a@2-1?distro=ubuntu-22.04&maintainer=other", "third_party"),
        ("deb/ubuntu/a@12.3.0-1ubuntu1~22.04?distro=ubuntu-22.04", ""),
        ("rpm/redhat/a@1.29-3.rhaos4.16.el9?distro=rhel-9.4", "unknown_content"),
        ("rpm/redhat/a@2-1.el9ap?distro=rhel-9.4", "unknown_content"),
        ("rpm/redhat/a@2-1.el9_4.1?distro=rhel-9.4", ""),
    ],
)
def test_a_build_from_another_repository_has_a_gap_and_keeps_its_findings(match: Match, purl: str, reason: str) -> None:
    ecosystems = ("Debian:12", "Ubuntu:22.04:LTS", "Red Hat:enterprise_linux:9::baseos")
    records = [osv_record(f"A-{number}", ecosystem, "a", aliases=[ONE]) for number, ecosystem in enumerate(ecosystems)]
    [result] = match(records, f"pkg:{purl}")
    assert fixes(result) == {ONE: ""}
    assert (result.not_covered and package_gap(f"pkg:{purl}", result.not_covered).reason) == reason


def component(number: int, architecture: str, fixed: str | None, *upstream: str) -> Record:
    """Return a record of Chainguard's v3 feed, as github.com/aquasecurity/trivy-db/pull/686 describes them."""
    record = osv_record(f"CGA-{number}", "Wolfi", "prism", fixed=fixed, upstream=upstream)
    record["affected"][0]["package"]["purl"] = f"pkg:apk/wolfi/prism?arch={architecture}"
    return record


def prism(architecture: str) -> str:
    return f"pkg:apk/wolfi/prism@5.14.3-r2?arch={architecture}&distro=wolfi-20230201"


def test_only_the_records_of_the_own_architecture_apply(match: Match) -> None:
    records = [component(1, "aarch64", "5.14.3-r1", ONE), component(2, "x86_64", "5.14.3-r8", ONE)]
    results = match(records, *map(prism, ("aarch64", "x86_64", "noarch", "")))
    assert list(map(fixes, results)) == [{}, *[{ONE: "5.14.3-r8"}] * 3]


@pytest.mark.parametrize(("other", "expected"), [(None, ""), ("6-r0", "6-r0"), ("0", "5.14.3-r8")])
def test_a_package_is_fixed_once_all_its_components_are(match: Match, other: str | None, expected: str) -> None:
    records = [component(1, "x86_64", "5.14.3-r8", ONE), component(2, "x86_64", other, ONE)]
    assert fixes(match(records, prism("x86_64"))[0]) == {ONE: expected}


def test_a_fixed_component_does_not_hide_another_of_the_same_record(match: Match) -> None:
    record = component(1, "x86_64", "5.14.3-r1", ONE)
    record["affected"] += component(1, "x86_64", None)["affected"]
    assert fixes(match([record], prism("x86_64"))[0]) == {ONE: ""}


def test_components_are_one_finding_under_the_upstream_id(match: Match) -> None:
    records = [component(number, "x86_64", "6-r0", GHSA) for number in range(20)]
    assert fixes(match(records, prism("x86_64"))[0]) == {GHSA: "6-r0"}

    [advisory] = match([*records, component(99, "x86_64", "6-r0", GHSA, ONE)], prism("x86_64"))[0].advisories
    assert (advisory.id, advisory.aliases[0]) == (ONE, GHSA)


def test_package_of_an_ended_community_repository_is_recognized_by_a_later_release(match, monkeypatch):
    monkeypatch.setattr(index, "MIN_RECORDS_FOR_TREND", 1)
    records = [ALPINE_MAIN, secdb("v3.19", chromium={"3-r0": [ONE]}), secdb("v3.20", tini={"9-r0": [TWO]})]
    assert match(records, alpine("tini")) == match(records, alpine("chromium", "4-r0")) != [CLEAN]
