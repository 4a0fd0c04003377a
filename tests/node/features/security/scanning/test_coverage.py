"""Reports and searches state what they do not cover."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from consensus.system import clock
from node.features.operations.members.diagnosis import check_advisories
from node.features.security.advisories import feeds, sources
from node.features.security.advisories.api import AdvisoryStatus
from node.features.security.advisories.metrics import STALE_ECOSYSTEMS
from node.features.security.inspection.model import Evidence
from node.features.security.scanning.search import api, ids, scan_states
from node.telemetry.logs import timestamp
from tests.support.access import advance_wall_clock
from tests.support.management import document
from tests.support.security.advisories import osv_record
from tests.support.security.feeds import import_records, match_all, running_controller, store_scan
from tests.support.security.images import image_of, index_of, python_image, referrer
from tests.support.security.node import ScanningNode, speed_up
from tests.support.terminal import Terminal
from tests.support.terminal import terminal as terminal
from tests.support.waiting import until

pytestmark = pytest.mark.usefixtures("cheap_passwords")

DAY_SECONDS = 86_400
DJANGO = "pkg:pypi/django@3.2.9"
LOG4J = "pkg:maven/org.apache.logging.log4j/log4j-core@2.14.1"
SCANNER = {"repositories": ["**"], "url": "http://scanner.example.com", "registry_url": "http://registry.example.com"}


@pytest.fixture
async def node(terminal: Terminal, monkeypatch: pytest.MonkeyPatch) -> ScanningNode:
    """The terminal's node, without controllers. The user is an administrator."""
    speed_up(monkeypatch)
    await terminal.log_in(await terminal.node.user("root", "admin"))
    return ScanningNode(terminal.node.admin)


def record(id: str, ecosystem: str = "PyPI", days_old: int = 0) -> dict[str, Any]:
    modified = timestamp(clock.cluster_ms() - 1000 * DAY_SECONDS * days_old)
    return osv_record(id, ecosystem, "other", modified=modified)


async def push_scanned(node: ScanningNode, repository: str, *packages: str) -> None:
    digest = await node.push(repository, image_of(repository.encode()), "v1")
    await store_scan(node.api, repository, digest, *packages)


def reasons(response: dict[str, Any]) -> set[str]:
    return {f"{gap['reason']} {gap['ecosystem']}".strip() for gap in response["gaps"]}


async def stale(node: ScanningNode) -> list[str]:
    return [gap["ecosystem"] for gap in (await node.api.get("/advisories"))["stale"]]


async def test_an_empty_search_is_clean_only_without_gaps(terminal: Terminal, node: ScanningNode) -> None:
    assert "no image that you may pull has been scanned" in await terminal.run("image search --package a", code=3)

    await import_records(node.api, record("CVE-2024-10"))
    await push_scanned(node, "team/app", DJANGO, LOG4J)
    assert reasons(await terminal.json("image search CVE-2024-10", code=3)) == {"not_matched"}

    await match_all(node.api)
    results = await terminal.json("image search CVE-2021-44228", code=3)
    assert reasons(results) == {"unknown_id", "no_feed Maven"}
    assert results["images"] == {"total": 1, "not_scanned": 0, "failed": 0, "not_covered": 1, "is_exact": True}

    await import_records(node.api, record("GHSA-abcd", "Maven"))
    assert "not_matched" in reasons(await node.api.get("/scans/team/app", reference="v1"))
    await terminal.run("image scan team/app:v1 --require-coverage", code=3)

    await match_all(node.api)
    assert "No scanned image matches" in await terminal.run("image search ghsa-ABCD")
    assert "no loaded feed knows the id CVE-2024-1" in await terminal.run("image search CVE-2024-1", code=3)
    assert "findings:   none" in await terminal.run("image scan team/app:v1 --require-coverage")


async def test_third_party_software_is_reported_but_not_refused(terminal: Terminal, node: ScanningNode) -> None:
    nginx = "pkg:deb/debian/nginx@1.27.0-1?distro=debian-12&vendor=other"
    await import_records(node.api, record("CVE-2024-1"), record("CVE-2024-2", "Debian:12"))
    await push_scanned(node, "team/app", DJANGO, "pkg:generic/python@3.12.1", nginx)
    await match_all(node.api)
    policy = {"repositories": ["team/**"], "vulnerabilities": {}}
    await node.api.apply(document("AdmissionPolicy", "default", policy))

    report = await node.api.get("/scans/team/app", reference="v1")
    assert [gap["reason"] for gap in report["gaps"]] == ["third_party", "third_party"]
    await terminal.run("image check team/app:v1")
    await terminal.run("image scan team/app:v1 --require-coverage", code=1)
    assert "third-party software" in await terminal.run("image scan team/app:v1 --sarif -")
    assert "--fail-on ignores the content" in await terminal.run("image scan team/app:v1 --json --fail-on critical")


async def test_packages_are_found_without_findings(
    terminal: Terminal, node: ScanningNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    await push_scanned(node, "team/app", DJANGO, LOG4J, "pkg:pypi/odd@latest")
    for package in ("log4j*", "log4j-core>=2.0,<2.15", "django<3.2.20"):
        assert len((await node.api.get("/search/contents", package=package))["items"]) == 1
    assert "No scanned image matches" in await terminal.run("image search --package django>3.2.20")
    assert "names: org.apache.logging.log4j:log4j-core" in await terminal.run("image search --package log4j")
    assert "two letters" in await terminal.run("image search --package *", code=2)

    results = await node.api.get("/search/contents", package="odd<2")
    assert (results["items"][0]["matches"][0]["is_uncertain"], reasons(results)) == (True, {"unknown_content"})

    monkeypatch.setattr(api, "MAX_GLOB_MATCHES", 0)
    assert "too many packages" in await terminal.run("image search --package dj*", code=1)


@pytest.mark.usefixtures("node")
async def test_status_without_feeds_is_not_shown_as_done(terminal: Terminal) -> None:
    assert (await terminal.run("advisories status")).startswith("The cluster has no advisories")


async def test_search_warns_if_it_leaves_out_matches(terminal: Terminal, node: ScanningNode) -> None:
    packages = [f"pkg:npm/plugin@{version}.0.0" for version in range(api.MAX_LISTED + 1)]
    await push_scanned(node, "team/app", packages[1] + "?arch=all", *packages)
    assert "only 10 of the matches are listed for 1 image" in await terminal.run("image search --package plugin")

    (image,) = (await node.api.get("/search/contents", package="plugin>=1"))["items"]
    assert (len(image["matches"]), image["has_more_matches"]) == (api.MAX_LISTED, False)


async def test_figures_count_only_images_that_the_caller_may_pull(
    terminal: Terminal, node: ScanningNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    await import_records(node.api, record("CVE-2024-1"), record("CVE-2024-2", "npm", days_old=9))
    await push_scanned(node, "dev/app", DJANGO, "pkg:cran/a@1")
    await push_scanned(node, "prod/app", LOG4J, "pkg:npm/django-like@1.0.0", "pkg:cran/a@1")
    await match_all(node.api)
    await node.push("prod/broken", image_of(b"\x1f\x8b is not gzip"), "v1")
    async with node.controllers():
        assert reasons(await node.scan("prod/broken", "v1")) == {"scan_failed"}
    await node.push("prod/new", index_of(python_image(a="1")), "v1")
    assert reasons(await node.api.get("/scans/prod/new", reference="v1")) == {"not_scanned"}

    results = await node.api.get("/search/contents", vulnerability="CVE-2024-1")
    assert reasons(results) == {"not_scanned", "scan_failed", "no_feed Maven", "stale_feed npm", "unknown_content"}
    assert results["images"] == {"total": 4, "not_scanned": 1, "failed": 1, "not_covered": 2, "is_exact": True}

    reader = await terminal.node.robot("reader", "reader", "dev/**")
    results = (await terminal.node.call(reader, "GET", "/search/contents", vulnerability="CVE-2024-1")).json()
    assert reasons(results) == {"unknown_content"}
    assert results["images"] == {"total": 1, "not_scanned": 0, "failed": 0, "not_covered": 1, "is_exact": True}
    results = (await terminal.node.call(reader, "GET", "/search/contents", package="djan")).json()
    assert results["similar_packages"] == ["django"]

    monkeypatch.setattr(scan_states, "MAX_PARSED_MANIFESTS", 0)
    monkeypatch.setattr(ids, "MAX_SECONDS", 0)
    await node.push("prod/new", python_image(a="2"), "v2")
    results = await node.api.get("/search/contents", vulnerability="CVE-2024-1")
    assert (results["images"]["is_exact"], "could not check" in results["gaps"][0]["detail"]) == (False, True)


async def test_a_missing_external_scan_is_a_gap(node: ScanningNode) -> None:
    await import_records(node.api, record("CVE-2024-1"))
    await push_scanned(node, "team/app", DJANGO)
    await match_all(node.api)
    await node.api.apply(document("ExternalScanner", "trivy", SCANNER))
    assert reasons(await node.api.get("/scans/team/app", reference="v1")) == {"not_scanned"}
    assert (await node.api.get("/scans/team/app", reference="v1"))["external_scanner"] == "trivy"
    assert reasons(await node.api.get("/search/contents", severity="high")) == {"not_scanned"}


async def test_stale_advisories_are_visible_but_refuse_no_image(terminal: Terminal, node: ScanningNode) -> None:
    await import_records(node.api, record("CVE-2024-1", days_old=900), record("CVE-2024-2", "Go", days_old=900))
    await push_scanned(node, "team/app", DJANGO)
    await match_all(node.api)
    await node.api.apply(document("AdmissionPolicy", "safe", {"repositories": ["team/**"], "vulnerabilities": {}}))

    report = await terminal.json("image scan team/app:v1")
    assert (reasons(report), report["not_covered"]) == ({"stale_feed PyPI"}, [])
    assert "--fail-on may miss findings" in await terminal.run("image scan team/app:v1 --fail-on high")
    for command, code in (
        ("image scan team/app:v1 --require-coverage", 1),
        ("image search CVE-2024-1", 3),
        ("advisories status", 0),
        ("image check team/app:v1", 0),
    ):
        assert "advisories for PyPI are stale" in await terminal.run(command, code=code)
    (finding,) = check_advisories(msgspec.convert(await node.api.get("/advisories"), AdvisoryStatus))
    assert (finding.severity, "Go, PyPI are stale" in finding.problem) == ("warning", True)

    async with running_controller(node.api, sources.CONTROLLER):
        await until(lambda: next(iter(STALE_ECOSYSTEMS.collector.collect())).samples[0].value == 2)

    await node.api.change_settings(scan={"max_advisory_age": "1000d"})
    await terminal.run("image scan team/app:v1 --require-coverage")


async def test_only_its_own_past_records_make_an_ecosystem_fresh(node: ScanningNode) -> None:
    shared = record("CVE-2024-3", "npm")
    shared["affected"] += record("CVE-2024-3")["affected"]
    await import_records(node.api, record("CVE-2024-1", days_old=9), record("CVE-2024-2", days_old=-900), shared)
    await import_records(node.api, record("DSA-1", "Debian:10", days_old=900), record("DSA-2", "Debian:12"))
    assert await stale(node) == ["PyPI"]

    for days in (10, -10):
        with pytest.MonkeyPatch.context() as patch:
            advance_wall_clock(patch, days * DAY_SECONDS)
            assert "Debian:12" in await stale(node)
    await import_records(node.api, record("CVE-2024-4"))
    assert not await stale(node)


async def test_a_source_is_as_old_as_its_last_successful_sync(node: ScanningNode) -> None:
    name = await import_records(node.api, record("CVE-2024-1", days_old=900))
    feed = (await node.api.services.read(feeds.read_feeds))[name]
    await feeds.change_feeds(node.api.services.read, node.api.services.proposer, {name: None})
    synced = feeds.Feed(feed.content, feed.manifest, 1, feed.revision, is_synced=True)
    await feeds.change_feeds(node.api.services.read, node.api.services.proposer, {"osv": synced})

    now_ms = clock.cluster_ms()
    for task, expected in (
        (feeds.AdvisoryTask(time_ms=now_ms, synced_ms=now_ms), []),
        (feeds.AdvisoryTask(time_ms=now_ms, failures=1, synced_ms=now_ms - 1000 * DAY_SECONDS), []),
        (feeds.AdvisoryTask(time_ms=now_ms, failures=9, synced_ms=now_ms - 6000 * DAY_SECONDS), ["PyPI"]),
    ):
        await node.api.services.proposer.propose(feeds.write_task("osv", task))
        assert await stale(node) == expected


@pytest.mark.parametrize("is_also_installed", [False, True])
async def test_an_sbom_does_not_bring_back_an_owned_package(node: ScanningNode, is_also_installed: bool) -> None:
    image = image_of(b"layer")
    sbom = referrer(image, Evidence("application/vnd.cyclonedx+json", {}, b"{}"))
    owned = f"{DJANGO}?distro=debian-12&owner=deb%2Fpython3-django"
    packages = (owned, DJANGO) if is_also_installed else (owned,)
    await store_scan(node.api, "team/app", await node.push("team/app", image, "v1"), *packages)
    await store_scan(node.api, "team/app", await node.push("team/app", sbom), DJANGO)
    await import_records(node.api, record("DSA-1", "Debian:12"))
    await match_all(node.api)
    await import_records(node.api, osv_record("CVE-2024-1", "PyPI", "django"))
    await match_all(node.api)

    findings = (await node.api.get("/scans/team/app", reference="v1"))["findings"]
    found = (await node.api.get("/search/contents", vulnerability="CVE-2024-1"))["items"]
    events = [event for event in (await node.api.get("/events"))["items"] if event["type"] == "vulnerability.found"]
    assert len(findings) == len(found) == len(events) == is_also_installed


async def test_a_package_is_not_missed_for_the_way_in_which_it_is_named(terminal: Terminal, node: ScanningNode) -> None:
    zlib = "pkg:deb/debian/zlib1g@1%3A1.2.13.dfsg-1?distro=debian-12&upstream=zlib"
    libgcc = "pkg:deb/debian/libgcc1@1%3A8.0-1?distro=debian-12&upstream=gcc-12%4012.2.0-14"
    await push_scanned(node, "team/app", zlib, libgcc)
    for package in ("zlib", "zlib<1.3", "zlib1g<=1.2.13", "zlib1g@1.2.13", "zlib1g@1.2.13.dfsg", "gcc-12@12.2.0"):
        assert len((await node.api.get("/search/contents", package=package))["items"]) == 1, package

    assert "zlib@1:1.2.13.dfsg-1" in await terminal.run("image search --package zlib@1.2")
    assert "put @" in await terminal.run("image search --package 'zlib 1.2.13'", code=2)
    assert "not its URL" in await terminal.run("image search --package pkg:deb/debian/zlib1g", code=2)


async def test_an_exception_for_a_version_gets_a_warning(node: ScanningNode) -> None:
    spec = {"repositories": ["**"], "owner": "team", "reason": "unused", "expires": "2999-01-01T00:00:00Z"}
    packages = ["@scope/name", "urllib3@1.24.1", "urllib3<2", "pkg:pypi/urllib3"]
    result = await node.api.apply(document("VulnerabilityException", "old", spec | {"packages": packages}))
    assert [warning.split()[0] for warning in result["warnings"]] == packages[1:]


async def test_search_warns_if_it_leaves_out_tags(terminal: Terminal, node: ScanningNode) -> None:
    await push_scanned(node, "team/app", "pkg:pypi/flask@3.0")
    for number in range(api.MAX_LISTED + 1):
        await node.push("team/app", image_of(b"team/app"), f"v{number}")
    assert "at most 10 tags are listed" in await terminal.run("image search --package flask")
