"""Sources are synced from a web server on the loopback interface."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from hashlib import sha256
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from consensus.model.names import Tag
from consensus.state.commands.manifests import DeleteTag
from consensus.state.read.resources import list_resources
from node.features.security.advisories import downloads, feeds, sources
from tests.support.access import advance_wall_clock
from tests.support.management import ManagedNode, document, problems
from tests.support.security.advisories import osv_record
from tests.support.security.feeds import running_controller
from tests.support.waiting import until


def export(count: int) -> bytes:
    return json.dumps([osv_record(f"CVE-2024-{number}", "PyPI", "a") for number in range(count)]).encode()


@dataclass
class Site:
    """A server on which `/current` redirects to `target`, and whose `/file` supports conditional requests."""

    url: str = ""
    target: str = "/file"
    body: bytes = export(1)
    statuses: list[int] = field(default_factory=list)

    async def respond(self, request: web.BaseRequest) -> web.Response:
        if request.path != "/file":
            return web.Response(status=302 if request.path == "/current" else 404, headers={"Location": self.target})
        tag = f'"{sha256(self.body).hexdigest()}"'
        self.statuses.append(304 if request.headers.get("If-None-Match") == tag else 200)
        return web.Response(status=self.statuses[-1], body=self.body, headers={"ETag": tag})


@pytest.fixture
async def site(node: ManagedNode, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    monkeypatch.setattr(sources, "RETRY_SECONDS", 0.001)
    site = Site()
    async with RawTestServer(site.respond, host="127.0.0.1") as server:
        site.url = f"http://127.0.0.1:{server.port}/current"
        await node.apply(document("AdvisorySource", "osv", {"url": site.url}))
        yield site


async def wait_for(node: ManagedNode, records: int, problem: str = "") -> dict[str, Any]:
    """Run the controller until the feed has this number of records and this problem, and return its status."""
    status: dict[str, Any] = {}

    async def is_reached() -> bool:
        status.update((await node.get("/advisories"))["feeds"][0])
        is_same = problem in status["problem"] if problem else not status["problem"]
        return bool(status["checked"] and is_same and status["records"] == {"PyPI": records})

    async with running_controller(node, sources.CONTROLLER):
        await until(is_reached)
    return status


async def make_due(node: ManagedNode) -> None:
    task = await node.services.read(lambda txn: feeds.read_task("osv", txn))
    due = feeds.AdvisoryTask(task.version, conditions=task.conditions)
    await node.services.proposer.propose(feeds.write_task("osv", due))


async def test_a_source_is_synced_replaced_repaired_and_removed(node: ManagedNode, site: Site) -> None:
    first = await wait_for(node, 1)
    await make_due(node)
    assert (await wait_for(node, 1))["updated"] == first["updated"]
    site.body = export(2)
    await make_due(node)
    await wait_for(node, 2)
    assert len(await node.items("/repositories/meridian/advisories/manifests")) == 1
    await node.services.proposer.propose(DeleteTag(feeds.REPOSITORY, Tag("osv"), None))
    await wait_for(node, 2)
    assert site.statuses == [200, 304, 200, 200]

    assert "Delete AdvisorySource/osv" in problems(await node.client.delete("/advisories/feeds/osv"), 409)[""]
    assert (await node.client.delete("/resources/AdvisorySource/osv")).is_success
    async with running_controller(node, sources.CONTROLLER):
        await until(lambda: node.services.read(lambda txn: not list_resources(txn, feeds.TASKS.name)))
    assert not (await node.get("/advisories"))["feeds"]
    assert not await node.items("/repositories/meridian/advisories/manifests")


async def test_a_failure_keeps_the_feed_and_is_retried(
    node: ManagedNode, site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    await wait_for(node, 1)
    monkeypatch.setattr(downloads, "MAX_DOWNLOAD_BYTES", 2000)
    for site.target, site.body, problem in (  # noqa: B020
        ("http://127.0.0.2:9/file", b"", "127.0.0.2 is not a public address"),
        ("file:///etc/passwd", b"", "the request failed"),
        ("/current", b"", "redirects more than 5 times"),
        ("/absent", b"", "status 404"),
        ("/file", b"<html>", "no OSV record"),
        ("/file", export(50), "larger than 2000 bytes"),
    ):
        await make_due(node)
        await wait_for(node, 1, problem)
    site.body = export(2)
    await wait_for(node, 2)


async def test_a_feed_of_an_older_release_is_converted_again(node: ManagedNode, site: Site) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(feeds, "FEED_REVISION", 0)
        await wait_for(node, 1)
    async with running_controller(node, sources.CONTROLLER):
        await until(lambda: node.services.read(lambda txn: not feeds.read_feeds(txn)["osv"].is_outdated))
    assert set(site.statuses) == {200}
    assert len(await node.items("/repositories/meridian/advisories/manifests")) == 1


async def test_a_url_cannot_hold_credentials(node: ManagedNode) -> None:
    assert problems(await node.try_apply(document("AdvisorySource", "a", {"url": "https://me:secret@example.com/a"})))


async def test_source_is_due_once_a_fast_clock_is_corrected(node: ManagedNode, site: Site) -> None:
    with pytest.MonkeyPatch.context() as patch:
        advance_wall_clock(patch, 100 * 86400)
        await wait_for(node, 1)
    site.body = export(2)
    await wait_for(node, 2)
