"""Incremental updates, interrupted downloads and Alpine's directory, with a web server on the loopback interface."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass, field
from hashlib import sha256
from pathlib import Path
from typing import Any, BinaryIO

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from node.features.security.advisories import directory, feeds
from node.features.security.advisories.sync import SourceSync
from node.features.security.inspection.advisories import changes
from node.features.security.inspection.sandbox import InspectionFailed
from node.features.security.scanning.coverage import feed_gaps
from node.outbound import OutboundError
from node.partial_download import PartialDownload
from tests.support.gateway.controllers import controller_context
from tests.support.management import ManagedNode
from tests.support.outbound.proxy import direct_network as direct_network
from tests.support.security.advisories import convert_file, osv_record, osv_zip, secdb
from tests.support.security.feeds import import_records, match_all, record_scan, stored_matches
from tests.support.waiting import until

pytestmark = pytest.mark.usefixtures("direct_network")
EXPORT, LIST = "/PyPI/all.zip", "/PyPI/modified_id.csv"
PACKAGE = "pkg:pypi/a@1.0"
CHROMIUM = "pkg:apk/alpine/chromium@1-r0?distro=alpine-3.19.1"
LATER = "2024-02-01T00:00:00.123456789Z"


def flaw(number: int, **fields: Any) -> dict[str, Any]:
    return osv_record(f"CVE-2024-{number}", "PyPI", "a", **fields)


@dataclass
class Site:
    """A server of files with ETags and ranges (RFC 9110).

    Attributes:
        cuts: For the next downloads, the number of bytes after which each connection is closed.
        downloads: The path and the status of each GET request.
        file: The file into which the client writes.
    """

    work: Path
    url: str = ""
    files: dict[str, bytes] = field(default_factory=dict)
    cuts: list[int] = field(default_factory=list)
    honors_if_range: bool = True
    downloads: list[tuple[str, int]] = field(default_factory=list)
    sent_bytes: int = 0
    file: BinaryIO | None = None

    def export(self, *records: dict[str, Any]) -> None:
        """Publish the files that github.com/google/osv.dev writes in go/cmd/exporter/worker.go."""
        rows = sorted((f"{record['modified']},{record['id']}\n" for record in records), reverse=True)
        self.files = {f"/PyPI/{record['id']}.json": json.dumps(record).encode() for record in records}
        self.files[LIST] = "".join(rows).encode()
        self.files[EXPORT] = osv_zip(self.work / "all.zip", *records).read_bytes()

    def publish_secdb(self, **by_version: Any) -> None:
        """Publish the pages that github.com/anchore/vunnel reads in src/vunnel/providers/alpine/parser.py."""
        links = "".join(f'<a href="{name}">{name}</a>' for name in ("../", "edge/", "v3.19/", "v3.2/", "last-update"))
        community = json.dumps(secdb("v3.19", chromium=by_version), indent=2)
        self.files = {"/": links.encode(), "/v3.19/community.json": community.encode()}

    async def respond(self, request: web.BaseRequest) -> web.StreamResponse:
        status, headers, body = self._answer(request)
        if request.method == "HEAD":
            return web.Response(status=status, headers=headers)

        self.downloads.append((request.path, status))
        if not self.cuts or not body:
            self.sent_bytes += len(body)
            return web.Response(status=status, headers=headers, body=body)

        sent = body[: self.cuts.pop(0)]
        self.sent_bytes += len(sent)
        self.file = None
        start = request.http_range.start if status == 206 else 0
        response = web.StreamResponse(status=status, headers=headers | {"Content-Length": str(len(body))})
        response.force_close()
        await response.prepare(request)
        await response.write(sent)
        if sent:  # The client discards what it has not read when the connection closes.
            await until(lambda: self.file is not None and self.file.tell() == start + len(sent))
        return response

    def _answer(self, request: web.BaseRequest) -> tuple[int, dict[str, str], bytes]:
        if request.path not in self.files:
            return 404, {}, b""
        body = self.files[request.path]
        headers = {"ETag": f'"{sha256(body).hexdigest()}"'}
        if request.headers.get("If-None-Match") == headers["ETag"]:
            return 304, headers, b""

        start = request.http_range.start
        if not start or (self.honors_if_range and request.headers.get("If-Range") != headers["ETag"]):
            return 200, headers, body
        if start >= len(body):
            return 416, {}, b""
        return 206, headers | {"Content-Range": f"bytes {start}-{len(body) - 1}/{len(body)}"}, body[start:]


@pytest.fixture
async def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    site = Site(tmp_path)
    original = PartialDownload.open

    def open_file(download: PartialDownload, status: int, headers: Mapping[str, str]) -> BinaryIO:
        site.file = original(download, status, headers)
        return site.file

    monkeypatch.setattr(PartialDownload, "open", open_file)
    async with RawTestServer(site.respond, host="127.0.0.1") as server:
        site.url = f"http://127.0.0.1:{server.port}"
        yield site


@dataclass
class Source:
    node: ManagedNode
    site: Site
    path: str = EXPORT
    conditions: dict[str, str] = field(default_factory=dict)

    async def sync(self) -> list[tuple[str, int]]:
        """Sync once, and return the downloads."""
        self.site.downloads.clear()
        context = controller_context(self.node, "advisory-sources")
        sync = SourceSync(context, "osv", self.site.url + self.path, context.config.data / "scratch/osv")
        stored = await self.node.services.read(feeds.read_feeds)
        self.conditions = await sync.run(stored.get("osv"), self.conditions)
        return sorted(self.site.downloads)

    async def fixes(self, package: str = PACKAGE) -> dict[str, str]:
        await record_scan(self.node, "team/app", package)
        await match_all(self.node)
        return {advisory.id: advisory.fixed_in for advisory in (await stored_matches(self.node))[package].advisories}

    async def records(self) -> dict[str, int]:
        return (await self.node.services.read(feeds.read_feeds))["osv"].content.records


@pytest.fixture
def source(node: ManagedNode, site: Site) -> Source:
    return Source(node, site)


async def test_an_update_downloads_only_the_changed_records(source: Source, site: Site) -> None:
    withdrawn = flaw(9, withdrawn=LATER)
    site.export(flaw(1), flaw(2), flaw(3), withdrawn)
    assert await source.sync() == [(EXPORT, 200)]
    assert await source.sync() == []

    site.export(flaw(1), flaw(2, fixed="2", modified=LATER), flaw(4, modified="2020-01-01T00:00:00Z"), withdrawn)
    assert await source.sync() == [("/PyPI/CVE-2024-2.json", 200), ("/PyPI/CVE-2024-4.json", 200), (LIST, 200)]
    assert await source.sync() == []
    assert await source.fixes() == {"CVE-2024-1": "", "CVE-2024-2": "2", "CVE-2024-4": ""}
    assert await source.records() == {"PyPI": 3, "withdrawn": 1}


@pytest.mark.parametrize(
    ("path", "content"),
    [
        (LIST, None),
        (LIST, b""),
        (LIST, b"<html>"),
        (LIST, b"2024-03-01T00:00:00Z,../other\n"),
        (LIST, b"2024-01-01T00:00:00Z,CVE-2024-1\n"),
        (LIST, b"2023-01-01T00:00:00Z,CVE-2024-2\n"),
        ("/PyPI/CVE-2024-2.json", None),
        ("/PyPI/CVE-2024-2.json", b"<html>"),
    ],
    ids=["no list", "empty", "no csv", "bad id", "stale list", "older list", "no record", "bad record"],
)
async def test_the_export_is_downloaded_if_the_changes_are_unusable(
    source: Source, site: Site, path: str, content: bytes | None
) -> None:
    site.export(flaw(1))
    await source.sync()
    site.export(flaw(1), flaw(2))
    del site.files[path]
    if content is not None:
        site.files[path] = content

    assert (EXPORT, 200) in await source.sync()
    assert await source.records() == {"PyPI": 2}


async def test_the_export_is_downloaded_after_many_changes(
    source: Source, site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(changes, "MAX_CHANGES", 1)
    site.export(flaw(1))
    await source.sync()
    site.export(flaw(1), flaw(2), flaw(3))
    assert await source.sync() == [(EXPORT, 200), (LIST, 200)]


async def test_an_interrupted_download_continues_at_once_and_in_the_next_attempt(source: Source, site: Site) -> None:
    site.export(flaw(1), flaw(2))
    site.cuts = [100, 100, 0]
    with pytest.raises(OutboundError, match="closed before"):
        await source.sync()
    assert await source.sync() == [(EXPORT, 206)]
    assert (site.sent_bytes, await source.records()) == (len(site.files[EXPORT]), {"PyPI": 2})
    assert not (source.node.services.config.data / "scratch/osv").exists()


@pytest.mark.parametrize("honors_if_range", [True, False])
@pytest.mark.parametrize("count", [1, 4])
async def test_two_versions_of_a_file_are_never_joined(
    source: Source, site: Site, honors_if_range: bool, count: int
) -> None:
    site.honors_if_range = honors_if_range
    site.export(flaw(7), flaw(8), flaw(9))
    site.cuts = [600, 0]
    with pytest.raises(OutboundError):
        await source.sync()

    site.export(*map(flaw, range(count)))
    assert (EXPORT, 200) in await source.sync()
    assert await source.records() == {"PyPI": count}


async def test_the_command_download_continues_an_interrupted_one(site: Site, tmp_path: Path) -> None:
    site.export(flaw(1), flaw(2))
    site.cuts = [100, 0]
    path = tmp_path / "copy/all.zip"
    with pytest.raises(OutboundError):
        await asyncio.to_thread(directory.download_file, site.url + EXPORT, path)
    assert directory.list_files(path.parent) == []

    await asyncio.to_thread(directory.download_file, site.url + EXPORT, path)
    assert (path.read_bytes(), site.sent_bytes) == (site.files[EXPORT], len(site.files[EXPORT]))
    assert list(path.parent.iterdir()) == [path]


async def test_the_directory_of_alpine_is_synced_as_one_feed(source: Source, site: Site) -> None:
    source.path = "/"
    site.publish_secdb(**{"2-r0": ["CVE-2024-1"]})
    assert await source.sync() == [("/", 200), ("/v3.19/community.json", 200), ("/v3.2/community.json", 404)]

    site.publish_secdb(**{"3-r0": ["CVE-2024-2"]})
    await source.sync()
    site.files["/v3.19/community.json"] = b"<html>"
    with pytest.raises(InspectionFailed, match="not a JSON object"):
        await source.sync()
    assert await source.fixes(CHROMIUM) == {"CVE-2024-2": "3-r0"}


async def test_a_downloaded_copy_of_alpine_has_its_date(site: Site, tmp_path: Path) -> None:
    site.publish_secdb(**{"2-r0": ["CVE-2024-1"]})
    await asyncio.to_thread(directory.download_file, f"{site.url}/", tmp_path / "community.jsonl")
    summary, _ = convert_file(tmp_path / "community.jsonl")
    assert summary.records == {"Alpine:3.19:community": 1}
    assert summary.newest_ms["Alpine:3.19:community"] > 0


async def test_an_old_copy_of_community_is_stale(node: ManagedNode) -> None:
    await import_records(node, secdb("v3.19", chromium={"2-r0": ["CVE-2024-1"]}) | {"modified": LATER})
    gaps = await node.services.read(lambda txn: list(feed_gaps(txn, [CHROMIUM])))
    assert ("stale_feed", "Alpine:3.19:community") in [(gap.reason, gap.ecosystem) for gap in gaps]
