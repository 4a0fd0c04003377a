"""Packages are matched when they appear and when the feeds change, and each new finding is reported."""

from __future__ import annotations

import asyncio
import gzip
from functools import partial
from typing import Any

import pytest

from node.features.security.advisories import feeds, matching, notices, sources
from node.features.security.inspection.model import BUILD_INDEX, MATCH_PACKAGES
from node.features.security.inspection.sandbox import IsolatedCall
from node.metadata.watch import Subscription
from tests.support.management import ManagedNode
from tests.support.security.advisories import osv_record
from tests.support.security.feeds import (
    import_records,
    is_matched,
    match_all,
    publish_parts,
    record_scan,
    running_controller,
    stored_matches,
)
from tests.support.security.node import speed_up
from tests.support.waiting import until

pytestmark = pytest.mark.e2e

A, B, C = (f"pkg:pypi/{name}@1.0" for name in "abc")
LATER = "2025-01-01T00:00:00Z"


def flaw(number: int, package: str, severity: str = "high", **fields: Any) -> dict[str, Any]:
    return osv_record(f"CVE-2024-{number}", "PyPI", package, severity=severity, **fields)


async def events(node: ManagedNode, type_: str) -> list[tuple[str, str]]:
    query = "SELECT repository, detail FROM events WHERE type = ? ORDER BY cursor"
    return await node.services.read(lambda txn: txn.query(query, type_))


async def found(node: ManagedNode, url: str) -> dict[str, int]:
    return {each.id: each.found_ms for each in (await stored_matches(node))[url].advisories}


def pause(monkeypatch: pytest.MonkeyPatch, paused: object, number: int) -> tuple[asyncio.Event, asyncio.Event]:
    """Hold up the call with this number. Return the events that report this and that let it continue."""
    reached, resume, run, calls = asyncio.Event(), asyncio.Event(), IsolatedCall.run, list[object]()

    async def run_or_wait(call: IsolatedCall[Any, Any], *arguments: Any) -> object:
        calls.append(call)
        if call is paused and calls.count(call) == number:
            reached.set()
            await resume.wait()
        return await run(call, *arguments)

    monkeypatch.setattr(IsolatedCall, "run", run_or_wait)
    return reached, resume


async def test_idle_controllers_propose_nothing(node: ManagedNode, monkeypatch: pytest.MonkeyPatch) -> None:
    await node.node.push_image("team/app", "v1")
    applied = node.services.state.applied()
    waits = 0

    async def return_at_once(*_: object) -> None:
        nonlocal waits
        waits += 1
        await asyncio.sleep(0.001)

    monkeypatch.setattr(Subscription, "wait", return_at_once)
    for controller in (matching.CONTROLLER, notices.CONTROLLER, sources.CONTROLLER):
        waits = 0
        async with running_controller(node, controller):
            await until(lambda: waits > 5)  # noqa: B023
    assert node.services.state.applied() == applied


async def test_without_feeds_packages_are_not_covered(node: ManagedNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(IsolatedCall, "run")
    await record_scan(node, "team/app", A)
    await match_all(node)
    assert (await stored_matches(node))[A].not_covered == "no advisories have been imported"
    assert not await events(node, "advisories.updated")


async def test_a_scan_completes_once_its_packages_are_matched(node: ManagedNode) -> None:
    await import_records(node, flaw(1, "a", "critical"), flaw(2, "a"), flaw(3, "b"), flaw(4, "b", "low"))
    await match_all(node)
    async with running_controller(node, notices.CONTROLLER):
        await record_scan(node, "team/app", A, B, C, "pkg:npm/d@1.0.0")
        await match_all(node)
        await until(partial(events, node, "scan.completed"))
    summary = "4 packages; 1 critical, 2 high, 1 other findings; 1 packages not covered; gaps: no_feed, stale_feed"
    assert await events(node, "scan.completed") == [("team/app", summary)]
    assert await found(node, A) == {"CVE-2024-1": 0, "CVE-2024-2": 0}
    assert not await events(node, "vulnerability.found")


async def test_large_results_are_matched_in_several_calls(node: ManagedNode, monkeypatch: pytest.MonkeyPatch) -> None:
    speed_up(monkeypatch)
    monkeypatch.setattr("node.features.security.inspection.advisories.match.MAX_CALL_BYTES", 0)
    await record_scan(node, "team/app", A, B, C)
    await match_all(node)
    await import_records(node, flaw(1, "a"), flaw(2, "b"), flaw(3, "c"))
    await match_all(node)
    assert [[*await found(node, url)] for url in (A, B, C)] == [["CVE-2024-1"], ["CVE-2024-2"], ["CVE-2024-3"]]


async def test_an_update_dates_and_reports_only_new_or_worse_findings(node: ManagedNode) -> None:
    unnamed = partial(osv_record, "GHSA-1", "PyPI", "a", severity="high")
    await import_records(node, unnamed(), flaw(2, "a", "low"), flaw(3, "b"))
    await match_all(node)
    for repository, packages in {"one": (A, B), "copy": (A, B), "two": (B,)}.items():
        await record_scan(node, repository, *packages)
    await match_all(node)

    renamed = unnamed(aliases=["CVE-2024-1"], modified=LATER)
    await import_records(node, renamed, flaw(2, "a", modified=LATER), flaw(4, "a", "critical"))
    await match_all(node)
    times = await found(node, A)
    assert times["CVE-2024-1"] == 0 < times["CVE-2024-2"] == times["CVE-2024-4"]
    reported = [(name, "CVE-2024-4 (critical), CVE-2024-2 (high)") for name in ("copy", "one")]
    assert await events(node, "vulnerability.found") == reported

    await import_records(node, flaw(5, "unused"))
    await match_all(node)
    assert (await found(node, A), await events(node, "vulnerability.found")) == (times, reported)
    assert len(await events(node, "advisories.updated")) == 3
    async with running_controller(node):  # `match_all` may stop the controller before it has deleted the old indexes.
        await until(lambda: len([*(node.services.config.data / matching.INDEX_DIRECTORY).iterdir()]) == 1)


@pytest.mark.parametrize("interruption", ["cancelled", "feeds changed"])
async def test_an_interrupted_pass_loses_nothing(
    node: ManagedNode, monkeypatch: pytest.MonkeyPatch, interruption: str
) -> None:
    for name, url in zip("abc", (A, B, C), strict=True):
        await record_scan(node, name, url)
    await match_all(node)
    monkeypatch.setattr(matching, "PAGE_SIZE", 1)
    reached, resume = pause(monkeypatch, MATCH_PACKAGES, 2)
    await import_records(node, flaw(1, "a"), flaw(2, "b"))
    async with running_controller(node):
        await until(reached.is_set)
        first = await found(node, A)
        assert (len(first), await found(node, B), (await node.get("/advisories"))["matching"]) == (1, {}, "running")
        if interruption == "feeds changed":
            await import_records(node, flaw(3, "a", "low"))
            resume.set()
            await until(lambda: node.services.read(is_matched))
    await match_all(node)
    extra = ", CVE-2024-3 (low)" * (interruption == "feeds changed")
    assert await events(node, "vulnerability.found") == [("a", f"CVE-2024-1 (high){extra}"), ("b", "CVE-2024-2 (high)")]
    assert first.items() <= (await found(node, A)).items()
    assert len(await events(node, "advisories.updated")) == 1


async def test_new_packages_do_not_wait_for_a_new_index(node: ManagedNode, monkeypatch: pytest.MonkeyPatch) -> None:
    await import_records(node, flaw(1, "a"))
    await match_all(node)
    reached, resume = pause(monkeypatch, BUILD_INDEX, 1)
    await import_records(node, flaw(2, "a"))
    async with running_controller(node):
        await until(reached.is_set)
        await record_scan(node, "team/app", A)
        await until(partial(stored_matches, node))
        assert [*await found(node, A)] == ["CVE-2024-1"]
        resume.set()
        await until(lambda: node.services.read(is_matched))
    assert [*await found(node, A)] == ["CVE-2024-1", "CVE-2024-2"]


async def test_a_corrupt_feed_is_reported_until_it_is_removed(node: ManagedNode) -> None:
    await import_records(node, flaw(1, "a"))
    await match_all(node)

    async def is_in_state(state: str) -> bool:
        return bool((await node.get("/advisories"))["matching"] == state)

    async with running_controller(node):
        name = await publish_parts(node, b"not gzip", records={"PyPI": 1})
        await until(partial(is_in_state, "failing"))
        assert name in (await node.get("/advisories"))["error"]
        await record_scan(node, "team/app", A)
        await until(partial(stored_matches, node))
        assert (await node.client.delete(f"/advisories/feeds/{name}")).is_success
        await until(partial(is_in_state, "done"))
    assert [*await found(node, A)] == ["CVE-2024-1"]


async def test_after_an_upgrade_packages_are_matched_again(node: ManagedNode, monkeypatch: pytest.MonkeyPatch) -> None:
    await import_records(node, flaw(1, "a"))
    await record_scan(node, "team/app", A)
    with monkeypatch.context() as patch:
        patch.setattr("node.features.security.scanning.coverage.MATCH_REVISION", 0)
        patch.setattr("node.features.security.inspection.advisories.match.find_hits", lambda *_: ([], []))
        await match_all(node)
    assert (await found(node, A), (await node.get("/advisories"))["matching"]) == ({}, "running")
    await match_all(node)
    assert [*await found(node, A)] == ["CVE-2024-1"]


async def test_importing_a_file_again_replaces_an_outdated_conversion(node: ManagedNode) -> None:
    line = b'["osv","CVE-2024-1",1704067200.0,[],["CVE-2024-1"],"",[["Debian:12","a",[4,9.8],[],["1"]]]]'
    url = "pkg:deb/debian/a@1?distro=debian-12"
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(feeds, "FEED_REVISION", 0)
        await publish_parts(node, gzip.compress(line), records={"Debian:12": 1})
    await record_scan(node, "team/app", url)
    await match_all(node)
    assert (await stored_matches(node))[url].advisories[0].severity == "critical"
    assert "Import the file again" in (await node.get("/advisories"))["feeds"][0]["problem"]

    record = osv_record("CVE-2024-1", "Debian:12", "a", severity="critical")
    record["affected"][0]["ecosystem_specific"] = {"urgency": "unimportant"}
    await import_records(node, record)
    await match_all(node)
    assert (await stored_matches(node))[url].advisories[0].severity == "low"
    assert [feed["problem"] for feed in (await node.get("/advisories"))["feeds"]] == [""]


async def test_a_damaged_index_is_built_again(node: ManagedNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(matching, "RETRY_SECONDS", 0.001)
    await import_records(node, flaw(1, "a"))
    await match_all(node)
    next((node.services.config.data / matching.INDEX_DIRECTORY).iterdir()).write_bytes(b"x" * 4096)
    await record_scan(node, "team/app", A)
    await match_all(node)
    assert [*await found(node, A)] == ["CVE-2024-1"]


async def test_matches_are_cut_to_fit_into_commands(node: ManagedNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(matching, "MAX_BODY_BYTES", 400)
    await import_records(node, *(flaw(n, name, "low") for n, name in enumerate("a" * 9 + "bbb")), flaw(99, "a"))
    await record_scan(node, "team/app", A, B)
    await match_all(node)
    matches = await stored_matches(node)
    assert "CVE-2024-99" in await found(node, A)
    assert (matches[A].not_covered, matches[B].not_covered) == ("it has too many advisories", "")
