"""Feeds are imported, repaired, superseded and removed through the API."""

from __future__ import annotations

import gzip
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from consensus.model.names import Tag
from consensus.state.commands.manifests import DeleteTag
from consensus.state.commands.scans import FEED_KIND
from consensus.state.read.resources import list_resources
from consensus.system import sqlite
from node.features.lifecycle.retention import runs
from node.features.loaded import KIND_CATALOG
from node.features.operations.backup.state import detach
from node.features.security.advisories import api, feeds
from tests.support.management import ManagedNode, document, problems
from tests.support.security.advisories import osv_record
from tests.support.security.feeds import import_records, match_all, publish_parts, record_scan, stored_matches

FIRST, SECOND = osv_record("CVE-2024-1", "PyPI", "a"), osv_record("CVE-2024-2", "PyPI", "a")
PACKAGE = "pkg:pypi/a@1.0"


async def listed(node: ManagedNode, field: str = "name") -> list[Any]:
    return [each[field] for each in (await node.get("/advisories"))["feeds"]]


async def tags(node: ManagedNode) -> list[str] | None:
    return await node.services.read(lambda txn: txn.tags(feeds.REPOSITORY, None, 10))


async def test_imports_add_up_and_a_repeated_one_changes_nothing(node: ManagedNode) -> None:
    assert not await node.services.read(lambda txn: list_resources(txn, FEED_KIND))
    names = [await import_records(node, FIRST), await import_records(node, SECOND)]
    await match_all(node)
    before = await node.get("/advisories"), await node.get("/events", after="latest")
    assert await import_records(node, FIRST) == names[0]
    assert (await node.get("/advisories"), await node.get("/events", after="latest")) == before
    assert await listed(node) == await tags(node) == sorted(names)
    assert await node.services.read(lambda txn: list_resources(txn, FEED_KIND))


async def test_a_deleted_tag_is_reported_and_repaired(node: ManagedNode) -> None:
    name = await import_records(node, FIRST)
    await node.services.proposer.propose(DeleteTag(feeds.REPOSITORY, Tag(name), None))
    await record_scan(node, "team/app", PACKAGE)
    await match_all(node)
    assert (await stored_matches(node))[PACKAGE].advisories
    assert "Import the file again" in (await listed(node, "problem"))[0]
    await import_records(node, FIRST)
    assert await listed(node, "problem") == [""]


async def test_a_feed_of_an_earlier_revision_is_reported_as_outdated(node: ManagedNode) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("node.features.security.advisories.feeds.FEED_REVISION", 0)
        await publish_parts(node, gzip.compress(b""), records={"PyPI": 1})
    assert "an older release converted" in (await listed(node, "problem"))[0]


async def test_superseded_and_removed_feeds_leave_nothing(node: ManagedNode) -> None:
    await record_scan(node, "team/app", PACKAGE)
    await import_records(node, FIRST)
    name = await import_records(node, FIRST, SECOND)
    await match_all(node)
    assert await listed(node) == await tags(node) == [name]
    assert len((await stored_matches(node))[PACKAGE].advisories) == 2

    statuses = [(await node.client.delete(f"/advisories/feeds/{name}")).status_code for _ in range(2)]
    await match_all(node)
    assert (statuses, await listed(node), await tags(node)) == ([200, 404], [], [])
    assert (await stored_matches(node))[PACKAGE].not_covered
    assert await node.services.read(lambda txn: txn.query("SELECT feeds_digest FROM matching")) == [("",)]


async def test_a_newer_export_replaces_its_earlier_import(node: ManagedNode) -> None:
    """OSV moves a withdrawn record to `[EMPTY]/` (github.com/google/osv.dev/pull/2705)."""
    records = [osv_record(f"CVE-2024-{number}", "PyPI", "a") for number in range(4)]
    await record_scan(node, "team/app", PACKAGE)
    for day in range(3):
        name = await import_records(node, *records[day : day + 2], origin=f"day-{day}/PyPI/all.zip")
    await match_all(node)
    assert await listed(node) == await tags(node) == [name]
    assert [advisory.id for advisory in (await stored_matches(node))[PACKAGE].advisories] == [
        "CVE-2024-2",
        "CVE-2024-3",
    ]


@pytest.mark.parametrize(
    ("earlier", "later", "later_ms", "is_successor"),
    [
        ("all.zip", "monday/all.zip", 5, True),
        ("a/Rocky Linux/all.zip", "https://example.com/Rocky%20Linux/all.zip", 6, True),
        ("Wolfi/all.zip", "Chainguard/all.zip", 5, False),
        ("ours.json", "all.zip", 5, False),
        ("all.zip", "all.zip", 4, False),
    ],
)
def test_only_a_newer_version_of_the_same_file_is_a_successor(
    earlier: str, later: str, later_ms: int, is_successor: bool
) -> None:
    def feed(origin: str, newest_ms: int) -> feeds.Feed:
        return feeds.Feed(feeds.FeedContent(origin, (), {"Wolfi": 1}, 0, {"Wolfi": newest_ms}), "", 0, 1)

    found = feeds.successors({"earlier": feed(earlier, 5), "later": feed(later, later_ms)})
    assert found == {"earlier": ("later",) if is_successor else (), "later": ()}


@pytest.mark.parametrize(("ecosystem", "is_outdated"), [("Wolfi", True), ("Chainguard", True), ("Debian:12", False)])
def test_of_revision_1_only_feeds_without_their_architectures_are_outdated(ecosystem: str, is_outdated: bool) -> None:
    assert feeds.Feed(feeds.FeedContent("", (), {ecosystem: 1}), "", 0, revision=1).is_outdated == is_outdated


async def test_unknown_parts_and_too_many_feeds_are_refused(node: ManagedNode, monkeypatch: pytest.MonkeyPatch) -> None:
    request = {"feeds": [{"origin": "", "parts": [f"sha256:{'0' * 64}"], "records": {}}]}
    assert "Upload it first" in problems(await node.client.post("/advisories/feeds", json=request))[""]
    monkeypatch.setattr(api, "MAX_IMPORTED_FEEDS", 1)
    assert await import_records(node, FIRST) == await import_records(node, FIRST)
    assert "at most 1 feeds" in problems(await node.client.post("/advisories/feeds", json=request), 409)[""]


async def test_retention_policies_skip_the_repository(node: ManagedNode) -> None:
    await import_records(node, FIRST)
    await node.node.push_image("team/app", "v1")
    await node.apply(document("RetentionPolicy", "all", {"repositories": ["**"], "keep_last": 1}))
    assert (await node.services.read(lambda txn: runs.select(lambda _: True, "", txn))).repositories == ["team/app"]


async def test_a_denied_region_stores_no_part(node: ManagedNode) -> None:
    await node.apply(document("ResidencyRule", "not-here", {"repositories": ["meridian/**"], "denied_regions": ["eu"]}))
    response = await node.client.post("/advisories/parts", json={"content": "YQ=="})
    assert "meridian/advisories" in problems(response, 409)[""]


async def test_a_restored_state_keeps_the_feeds(node: ManagedNode, data_dir: Path) -> None:
    name = await import_records(node, FIRST)
    await node.services.read(lambda txn: (data_dir / "copy").write_bytes(txn.inspect(lambda db: db.serialize("main"))))
    detach(data_dir / "copy", KIND_CATALOG)
    with closing(sqlite.connect(data_dir / "copy")) as copy:
        assert copy.execute("SELECT name FROM resources WHERE kind = ?", (FEED_KIND,)).fetchall() == [(name,)]


async def test_export_of_another_release_replaces_nothing(node):
    shared = [osv_record(f"DEBIAN-CVE-2024-{number}", "Debian:11", "other") for number in (1, 2)]
    for record in shared:
        record["affected"] += osv_record("x", "Debian:12", "other")["affected"]
    package = "pkg:deb/debian/a@1.0?distro=debian-11"
    await record_scan(node, "team/app", package)
    await import_records(node, *shared, osv_record("CVE-2024-9", "Debian:11", "a"), origin="debian11/all.zip")
    await import_records(node, *shared, osv_record("CVE-2024-8", "Debian:12", "b"), origin="debian12/all.zip")
    await match_all(node)
    assert [advisory.id for advisory in (await stored_matches(node))[package].advisories] == ["CVE-2024-9"]
