"""The rules against false findings, on records that are written by hand in the form of each distribution's."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from node.features.security.inspection.advisories.match import match_packages
from node.features.security.inspection.advisories.ranges import parse_version
from node.features.security.inspection.model import MatchRequest, PackageMatches
from tests.support.security.advisories import index_files, osv_record, osv_zip

Record = dict[str, Any]
Match = Callable[..., list[PackageMatches]]
ONE, TWO, THREE = "CVE-2024-0001", "CVE-2024-0002", "CVE-2024-0003"
DEBIAN = "pkg:deb/debian/demo@2?distro=debian-12"
UBUNTU = "pkg:deb/ubuntu/demo@2?distro=ubuntu-22.04"
RHEL_9 = "Red Hat:enterprise_linux:9::baseos"
CLEAN = PackageMatches()


@pytest.fixture
def match(tmp_path: Path) -> Match:
    def run(records: list[Record], *purls: str) -> list[PackageMatches]:
        index_files(tmp_path / "index", osv_zip(tmp_path / "all.zip", *records))
        return match_packages(MatchRequest(str(tmp_path / "index"), purls))

    return run


def with_entry(record: Record, **fields: Any) -> Record:
    return record | {"affected": [record["affected"][0] | fields]}


def joined(*records: Record) -> Record:
    return records[0] | {"affected": [entry for record in records for entry in record["affected"]]}


def debian_cve(cve: str, urgency: str, package: str = "demo", **fields: Any) -> Record:
    record = osv_record(f"DEBIAN-{cve}", "Debian:12", package, severity="critical", upstream=[cve], **fields)
    return with_entry(record, ecosystem_specific={"urgency": urgency})


def ids(result: PackageMatches) -> list[str]:
    return [advisory.id for advisory in result.advisories]


def ratings(result: PackageMatches) -> list[tuple[str, float | None]]:
    return [(advisory.severity, advisory.score) for advisory in result.advisories]


@pytest.mark.parametrize(
    ("urgency", "rating"),
    [("unimportant", ("low", 3.9)), ("high", ("high", 8.9)), ("not yet assigned", ("critical", 9.8))],
)
def test_debian_urgency_comes_before_every_score(match: Match, urgency: str, rating: tuple[str, float]) -> None:
    other = osv_record("DSA-1-1", "Debian:12", "demo", fixed="3", severity="critical", upstream=[ONE])
    assert ratings(match([debian_cve(ONE, urgency), other], DEBIAN)[0]) == [rating]


def test_a_rating_of_a_distribution_does_not_lower_that_of_other_packages(match: Match) -> None:
    records = [debian_cve(ONE, "unimportant"), osv_record("A", "PyPI", "demo", aliases=[ONE])]
    assert ratings(match(records, "pkg:pypi/demo@1")[0]) == [("critical", 9.8)]


def test_ubuntu_priority_and_the_cves_of_each_release(match: Match) -> None:
    own = osv_record(f"UBUNTU-{ONE}", "Ubuntu:22.04:LTS", "demo", fixed="3", severity="critical", upstream=[ONE])
    own["severity"].append({"type": "Ubuntu", "score": "medium"})
    cves = [{"id": cve, "severity": [{"type": "Ubuntu", "score": "high"}]} for cve in (ONE, TWO)]
    notice = osv_record("USN-1-1", "Ubuntu:22.04:LTS", "demo", fixed="3", upstream=[ONE, TWO, THREE])
    [result] = match([own, with_entry(notice, database_specific={"cves_map": {"cves": cves}})], UBUNTU)
    assert (ids(result), ratings(result)) == ([ONE, TWO], [("medium", 6.9), ("high", None)])


def test_a_fix_of_ubuntu_pro_counts(match: Match) -> None:
    unfixed = osv_record("A", "Ubuntu:22.04:LTS", "demo")
    record = joined(unfixed, osv_record("A", "Ubuntu:Pro:22.04:LTS", "demo", fixed="2+esm1"))
    old, new = match([record], UBUNTU, UBUNTU.replace("@2", "@2%2Besm2"))
    assert (ids(old), new) == (["A"], CLEAN)


def test_the_record_of_a_cve_overrules_an_announcement(match: Match) -> None:
    announcement = osv_record("DSA-1-1", "Debian:12", "demo", fixed="3", upstream=[ONE, TWO])
    assert ids(match([announcement, debian_cve(ONE, "low", fixed="1")], DEBIAN)[0]) == [TWO]


@pytest.mark.parametrize(
    ("ecosystem", "distro", "fields"),
    [
        ("AlmaLinux:9", "almalinux", {"summary": "Moderate: demo security update"}),
        ("Rocky Linux:9", "rocky", {"summary": "Moderate: demo security update"}),
        (RHEL_9, "rhel", {"references": [{"url": "https://example.com/security/updates/classification/#moderate"}]}),
    ],
)
def test_severity_of_an_erratum(match: Match, ecosystem: str, distro: str, fields: Record) -> None:
    erratum = osv_record("RHSA-2024:1", ecosystem, "demo", fixed="0:2-1", severity="critical", related=[ONE], **fields)
    bug_fix = osv_record("ALBA-2024:2", ecosystem, "demo", fixed="0:2-1")
    assert ratings(match([erratum, bug_fix], f"pkg:rpm/a/demo@1-1?distro={distro}-9.4")[0]) == [("medium", 6.9)]


def test_packages_that_a_system_package_owns(match: Match) -> None:
    records = [
        osv_record("A", "PyPI", "demo", aliases=[ONE]),
        osv_record("B", "PyPI", "demo", aliases=[TWO]),
        osv_record("C", "Go", "x.org/demo"),
        debian_cve(THREE, "low", "other"),
        osv_record("RHSA-2024:1", RHEL_9, "python3-demo", fixed="0:1-2.el9", upstream=[ONE]),
    ]
    expected = {
        "pkg:pypi/demo@1?distro=debian-12&owner=deb%2Fpython3-demo": [],
        "pkg:pypi/demo@1?distro=debian-13&owner=deb%2Fpython3-demo": [ONE, TWO],  # That release has no advisories.
        "pkg:pypi/demo@1?distro=debian&owner=deb%2Fpython3-demo": [ONE, TWO],
        "pkg:pypi/demo@1?distro=debian-12": [ONE, TWO],
        "pkg:pypi/demo@1?distro=rhel-9.4&owner=rpm%2Fpython3-demo": [TWO],  # Red Hat lists only what it has fixed.
        "pkg:golang/x.org/demo@v1.0.0?distro=debian-12&owner=deb%2Fprogram": ["C"],
    }
    assert [ids(result) for result in match(records, *expected)] == list(expected.values())


def test_the_source_and_the_stream_of_an_owner_decide_which_fixes_it_has(match: Match) -> None:
    records = [
        *(osv_record(f"GHSA-{cve[-1]}", "npm", "demo", aliases=[cve]) for cve in (ONE, TWO, THREE)),
        osv_record("RLSA-1", "Rocky Linux:9", "nodejs", fixed="1:16-2.el9", upstream=[ONE]),
        module_erratum(ONE, "nodejs", npm="8-1.el9"),
        module_erratum(TWO, "nodejs:22", npm="10-1.module_el9+2"),
        module_erratum(THREE, "nodejs:24", npm="11-1.module_el9+3"),
    ]
    expected = {
        "distro=rocky-9.4": [TWO, THREE],
        "distro=almalinux-9.4": [TWO, THREE],
        "distro=almalinux-9.4&rpmmod=nodejs%3A22": [ONE, THREE],
    }
    purls = [f"pkg:npm/demo@1.0.0?owner=rpm%2Fnpm&upstream=nodejs&{qualifiers}" for qualifiers in expected]
    assert [ids(result) for result in match(records, *purls)] == list(expected.values())


def test_debian_covers_an_unsupported_type_but_not_a_linked_crate(match: Match) -> None:
    records = [debian_cve(ONE, "low", "other"), osv_record("A", "crates.io", "demo")]
    purls = [f"pkg:{kind}/demo@1.0.0?distro=debian-12&owner=deb%2Fdemo" for kind in ("cran", "cargo")]
    library, crate = match(records, *purls)
    assert (library, ids(crate)) == (CLEAN, ["A"])


def test_a_package_of_another_vendor_is_not_covered(match: Match) -> None:
    [result] = match([debian_cve(ONE, "high")], f"{DEBIAN}&vendor=other")
    assert (ids(result), "other vendors" in result.not_covered) == ([], True)


def test_kernel_headers_have_no_findings(match: Match) -> None:
    records = [debian_cve(ONE, "high", "linux"), osv_record("RLSA-1", "Rocky Linux:9", "kernel")]
    names = ("linux-image-6.1.0-9-amd64", "linux-libc-dev", "linux-headers-6.1.0-9-common", "linux-kbuild-6.1")
    purls = [f"pkg:deb/debian/{name}@6.1?distro=debian-12&upstream=linux" for name in names]
    kernel, *headers = match(records, *purls, "pkg:rpm/rocky/kernel-headers@5-1?distro=rocky-9.4&upstream=kernel")
    assert (ids(kernel), headers) == ([ONE], [CLEAN] * 4)


def test_other_packages_with_the_same_content_follow_the_same_rules(match: Match) -> None:
    records = [debian_cve(ONE, "high", "linux"), debian_cve("CVE-2023-45853", "", "zlib")]
    records += [osv_record("RLSA-1", "Rocky Linux:9", "kernel"), osv_record("A", "Alpine:v3.20", "linux-lts")]
    purls = [
        "pkg:deb/debian/linux-compiler-gcc-12-x86@6.1?distro=debian-12&upstream=linux",
        "pkg:rpm/rocky/kernel-devel@5-1?distro=rocky-9.4&upstream=kernel",
        "pkg:apk/alpine/linux-lts-dev@6.6-r0?distro=alpine-3.20.1&upstream=linux-lts",
        "pkg:deb/debian/lib32z1@1?distro=debian-12&upstream=zlib",
    ]
    assert match(records, *purls) == [CLEAN] * 4


def test_the_flaw_in_minizip_is_not_in_zlib(match: Match) -> None:
    purls = [f"pkg:deb/debian/{name}@1?distro=debian-12&upstream=zlib" for name in ("zlib1g", "libminizip1")]
    assert [len(result.advisories) for result in match([debian_cve("CVE-2023-45853", "", "zlib")], *purls)] == [0, 1]


def module_erratum(cve: str, stream: str, **fixes: str) -> Record:
    fields: Record = {"summary": f"Important: {stream} security update", "related": [cve]}
    return joined(*(osv_record(f"ALSA-{cve[-1]}", "AlmaLinux:9", name, fixed=fixes[name], **fields) for name in fixes))


@pytest.mark.parametrize(
    ("name", "version", "module", "expected"),  # None stands for "not covered".
    [
        ("nodejs", "22.2.0-1.module_el9+2", "nodejs:22", []),
        ("nodejs", "22.2.0-1.module_el9+2", "", []),
        ("nodejs", "22.1.0-1.module_el9+1", "nodejs:22", [ONE]),
        ("nodejs", "22.1.0-1.module_el9+1", "", [ONE]),
        ("nodejs", "24.1.0-1.module_el9+1", "", [TWO]),
        ("nodejs", "18.1.0-1.module_el9+1", "", []),
        ("nodejs", "16.1.0-1.el9", "", [THREE]),
        ("nodejs", "14.1.0-1.module_el9+1", "nodejs:14", []),
        ("npm", "10.1.0-1.22.1.0.1.module_el9+1", "", [ONE]),
        ("nodemon", "3.0-1.module_el9+2", "", []),
        ("nodemon", "2.0-1.module_el9+1", "nodejs:22", [ONE]),
        ("nodemon", "2.0-1.module_el9+1", "", None),
    ],
)
def test_module_streams(match: Match, name: str, version: str, module: str, expected: list[str] | None) -> None:
    old, new = ".module_el9+2", ".module_el9+3"
    records = [
        module_erratum(ONE, "nodejs:22", nodejs=f"22.2.0-1{old}", npm=f"10.2-1.22.2.0.1{old}", nodemon=f"3.0-1{old}"),
        module_erratum(TWO, "nodejs:24", nodejs=f"24.2.0-1{new}", npm=f"11.2-1.24.2.0.1{new}", nodemon=f"3.1-1{new}"),
        module_erratum(THREE, "nodejs", nodejs="16.2.0-1.el9"),
    ]
    [result] = match(records, f"pkg:rpm/almalinux/{name}@{version}?distro=almalinux-9.6&rpmmod={module}")
    assert (ids(result), bool(result.not_covered)) == (expected or [], expected is None)


def test_the_build_for_another_architecture_is_no_newer_fix(match: Match) -> None:
    record = joined(*(module_erratum(ONE, "demo:1", demo=f"1.0-1.module_el9+{build}") for build in (7, 8)))
    old, new = match([record], *(f"pkg:rpm/a/demo@1.0-1.module_el9+{build}?distro=almalinux-9" for build in (6, 7)))
    assert (ids(old), new) == ([ONE], CLEAN)


def test_a_subpackage_with_its_own_version_and_epoch(match: Match) -> None:
    source = osv_record("RHSA-1", RHEL_9, "perl", fixed="4:5.32-2.el9")
    records = [
        joined(source, osv_record("RHSA-1", RHEL_9, "perl-Errno", fixed="0:1.30-2.el9")),
        osv_record("RLSA-1", "Rocky Linux:9", "perl", fixed="4:5.32-2.el9"),
    ]
    for template in ("distro=rhel-9.4&upstream=perl", "distro=rocky-9.4&upstream=perl%405.32-{0}.el9"):
        purls = [f"pkg:rpm/a/perl-Errno@1.30-{{0}}.el9?{template}".format(release) for release in (1, 2)]
        old, new = match(records, *purls)
        assert (len(old.advisories), new) == (1, CLEAN)


@pytest.mark.parametrize(
    ("version", "distro", "expected"),
    [
        ("3.0.7-24.el9", "rhel-9.3", [ONE]),
        ("3.0.7-25.el9_3", "redhat-9.3", []),
        ("3.0.7-17.el9_2", "rhel-9.2", [ONE, TWO]),
        ("3.0.7-18.el9_2", "rhel-9.2", [TWO]),
        ("3.2.2-1.el10", "rhel-10.0", [THREE]),
    ],
)
def test_red_hat_products(match: Match, version: str, distro: str, expected: list[str]) -> None:
    fixes = [
        (ONE, "enterprise_linux:9::baseos", "3.0.7-25.el9_3"),
        (ONE, "rhel_eus:9.2::baseos", "3.0.7-18.el9_2"),
        (TWO, "rhel_aus:9.2::baseos", "3.0.7-19.el9_2"),
        (THREE, "rhel_e4s:9.6::baseos", "3.2.2-6.el9_6"),
        (THREE, "openshift:9::el9", "4-1.el9"),
        (THREE, "enterprise_linux:10.1", "3.5.1-1.el10_1"),
    ]
    records = [
        osv_record(f"RHSA-2024:{number}", f"Red Hat:{product}", "openssl", fixed=f"1:{fix}", upstream=[cve])
        for number, (cve, product, fix) in enumerate(fixes)
    ]
    [result] = match(records, f"pkg:rpm/redhat/openssl-libs@{version}?distro={distro}&epoch=1&upstream=openssl")
    assert (ids(result), result.not_covered) == (expected, "")


def test_versions_that_name_no_release_are_not_covered(match: Match) -> None:
    names = {"Go": "x.org/a", "npm": "a", "PyPI": "a", "Maven": "a:a", "Alpine:v3.21": "a", "Debian:13": "a"}
    records = [osv_record(f"A-{n}", label, names[label], fixed="2.0.0") for n, label in enumerate(names)]
    unreleased = [
        "golang/x.org/a@(devel)",
        "golang/x.org/a@v0.0.0-20250101000000-abcdef123456?main=true",
        "golang/x.org/a@v0.0.0-00010101000000-000000000000",
        "npm/a@0.0.0",
        "npm/a@0.0.0-development",
        "pypi/a@0.0.0",
        "maven/a/a@${revision}",
        "maven/a/a@1.0-${build}",
        "apk/alpine/a@1-r0?distro=alpine-3.21.0_alpha20240807",
        "deb/debian/a@1?distro=debian-sid",
    ]
    for result in match(records, *(f"pkg:{purl}" for purl in unreleased)):
        assert (ids(result), bool(result.not_covered)) == ([], True)

    dependency, unnamed = match(records, "pkg:golang/x.org/a@v0.0.0-20200101000000-abcdef123456", "pkg:npm/b@0.0.0")
    assert (ids(dependency), unnamed) == (["A-0"], CLEAN)
    assert ids(match([osv_record("MAL-1", "npm", "a")], "pkg:npm/a@0.0.0")[0]) == ["MAL-1"]


def test_rejected_records_are_dropped_and_disputed_ones_are_kept(match: Match) -> None:
    details = {ONE: "Rejected reason: a duplicate.", TWO: "** REJECT ** A duplicate.", THREE: "** DISPUTED ** A flaw."}
    assert ids(match([debian_cve(cve, "low", details=details[cve]) for cve in details], DEBIAN)[0]) == [THREE]


def test_a_release_past_its_end_of_life_is_not_covered_but_keeps_its_findings(match: Match) -> None:
    records = [osv_record("DLA-1-1", "Debian:10", "demo", fixed="3", upstream=[ONE]), debian_cve(TWO, "low")]
    assert match(records, DEBIAN.replace("12", "10"))[0].not_covered == ""  # So few records show no trend.

    records += [osv_record(f"DLA-{number}-2", "Debian:10", "other") for number in range(100)]
    records += [osv_record(f"CVE-2021-{number}", "Alpine:v3.9", "other") for number in range(100)]
    records += [osv_record(f"CVE-2024-{number}", "Alpine:v3.20", "other") for number in range(100)]
    records.append(osv_record("CVE-2099-1", "Alpine:v3.21", "other"))
    alpine = [f"pkg:apk/alpine/demo@1-r0?distro=alpine-{release}" for release in ("3.9.6", "3.20.1")]
    results = match(records, DEBIAN.replace("12", "10"), DEBIAN, *alpine)
    assert ["end of life" in result.not_covered for result in results] == [True, False, True, False]
    assert ids(results[0]) == [ONE]


@pytest.mark.parametrize(
    ("scheme", "ascending"),
    [
        ("Maven", "v6.4.0 5.2.0.RC1 5.2.0=5.2.0.RELEASE 5.2.0.SP1 5.2.1.RELEASE"),
        ("Gentoo", "1.9.5-r3 1.9.5_p1-r2 1.9.5p1-r1 1.9.5p2-r1 1.9.6.r0 1.9.6-r1"),
        ("Pypi", "0.3m1 0.3m2 0.7.10p1 0.9-eevee 0.1"),
    ],
)
def test_order_of_unusual_versions(scheme: str, ascending: str) -> None:
    groups = [[parse_version(scheme, text) for text in group.split("=")] for group in ascending.split()]
    assert all(group[0] == group[-1] for group in groups)
    assert all(groups[position - 1][0] < groups[position][0] for position in range(1, len(groups)))


def test_a_version_from_before_pep_440_is_judged_only_where_its_order_is_clear(match: Match) -> None:
    old, doubtful = match([osv_record("A", "PyPI", "a", fixed="1.0")], "pkg:pypi/a@0.7p1", "pkg:pypi/a@2.0p1")
    assert (ids(old), ids(doubtful), bool(doubtful.not_covered)) == (["A"], [], True)


def test_a_jar_needs_a_version_only_if_an_advisory_names_it(match: Match) -> None:
    named, other = match([osv_record("A", "Maven", "a:a", fixed="2")], "pkg:maven/a/a", "pkg:maven/dnsns/dnsns")
    assert (named.not_covered, other) == ("the package has no version", CLEAN)


def test_a_private_package_is_not_the_published_one_of_its_name(match: Match) -> None:
    assert match([osv_record("MAL-1", "npm", "a")], "pkg:npm/a@0.0.0?private=true") == [CLEAN]


def test_the_id_in_a_summary_is_no_module_stream(match: Match) -> None:
    record = module_erratum(ONE, "ALSA-2024:1690: varnish", varnish="6.0.13-1.module_el9+2")
    [result] = match([record], "pkg:rpm/a/varnish@6.0.8-1.module_el9+1?distro=almalinux-9.4&rpmmod=varnish:6")
    assert ids(result) == [ONE]
