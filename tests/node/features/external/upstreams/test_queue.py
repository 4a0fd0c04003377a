"""Downloads wait for their turn. Their ranges and the heads of their responses do not."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from chaos.harness.images import digest_of
from consensus.system import hold
from node.features.external.upstreams import jobs, messages, transfer
from node.http.request import Request
from node.telemetry.waits import WaitReason, waiters
from replication.fetch.queue import BlobQueue, Place
from tests.support.management import ManagedNode, document, managed_node
from tests.support.security.images import image_of
from tests.support.waiting import until

BLOCKER = b"a blob that keeps the only slot"
LAYER = b"a layer that waits"
IMAGE = image_of(LAYER)
BLOBS = {digest_of(blob): blob for blob in (*IMAGE.blobs, BLOCKER, b"unlisted")}


class Upstream:
    """A registry that sends BLOCKER, and the manifest `slow`, only once `open` is set."""

    def __init__(self, node: ManagedNode) -> None:
        self.client = node.node.client
        self.open = asyncio.Event()
        self.downloads: list[bytes] = []

    async def handle(self, request: web.BaseRequest) -> web.Response:
        reference = request.path.rpartition("/")[2]
        if reference == "slow":
            await self.open.wait()
        if reference in ("v1", "slow"):
            return web.Response(body=IMAGE.manifest, content_type=IMAGE.media_type)
        if reference not in BLOBS:
            return web.Response(status=404)

        blob = BLOBS[reference]
        if request.http_range.stop:
            positions = f"bytes {request.http_range.start}-{request.http_range.stop - 1}/{len(blob)}"
            return web.Response(status=206, body=blob[request.http_range], headers={"Content-Range": positions})
        self.downloads.append(blob)
        if blob == BLOCKER:
            await self.open.wait()
        return web.Response(body=blob)


def path_of(blob: bytes) -> str:
    return f"/v2/up/app/blobs/{digest_of(blob)}"


@pytest.fixture
async def upstream(data_dir: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Upstream]:
    """An upstream whose only download slot is taken, and whose manifest a client has read."""
    monkeypatch.setattr(transfer, "MAX_DOWNLOADS", 1)
    monkeypatch.setattr(jobs, "EARLY_SECONDS", 0.01)
    async with managed_node(data_dir, outbound={"allowed_networks": ["127.0.0.0/8"]}) as node:
        scripted = Upstream(node)
        async with RawTestServer(scripted.handle) as server:
            await node.apply(document("Upstream", "up", {"url": f"http://127.0.0.1:{server.port}", "prefix": "up"}))
            await scripted.client.get("/v2/up/app/manifests/v1")
            blocker = asyncio.create_task(scripted.client.get(path_of(BLOCKER)))
            await until(lambda: scripted.downloads)
            yield scripted
            scripted.open.set()
            assert (await blocker).content == BLOCKER


async def test_a_queued_blob_serves_ranges_at_once_and_its_head_after_the_hold(
    upstream: Upstream, monkeypatch: pytest.MonkeyPatch
) -> None:
    part = await upstream.client.get(path_of(LAYER), headers={"Range": "bytes=2-6"})
    assert (part.status_code, part.content) == (206, LAYER[2:7])

    sent: list[bytes] = []  # The test's client returns only complete responses.
    send_body = Request.send_body

    async def record_body(request: Request, content: bytes, *, more: bool) -> None:
        sent.append(content)
        await send_body(request, content, more=more)

    monkeypatch.setattr(Request, "send_body", record_body)
    monkeypatch.setattr(hold, "HOLD_SECONDS", 0.15)
    whole = asyncio.create_task(upstream.client.get(path_of(LAYER)))
    await until(lambda: sent == [b""] and waiters[WaitReason.UPSTREAM] == 1)
    assert upstream.downloads == [BLOCKER]
    upstream.open.set()
    assert (await whole).content == LAYER


async def test_other_requests_are_refused_after_the_hold_and_only_a_queued_download_is_dropped(
    upstream: Upstream, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hold, "HOLD_SECONDS", 0.05)
    monkeypatch.setattr(messages, "QUEUED_POLL_SECONDS", 0.02)
    monkeypatch.setattr(jobs, "ABANDONED_SECONDS", 0.02)
    dropped = asyncio.Event()
    original = jobs.UpstreamJobs._retire

    def retire(table: jobs.UpstreamJobs, key: jobs._Key, job: jobs._Job) -> None:
        original(table, key, job)
        if job.task.cancelled():
            dropped.set()

    monkeypatch.setattr(jobs.UpstreamJobs, "_retire", retire)
    for path in ("/v2/up/app/manifests/slow", path_of(b"unlisted")):
        refusal = await upstream.client.get(path)
        assert (refusal.status_code, "retry-after" in refusal.headers) == (429, True)
    await dropped.wait()

    monkeypatch.setattr(hold, "HOLD_SECONDS", 20.0)
    upstream.open.set()
    assert (await upstream.client.get("/v2/up/app/manifests/slow")).content == IMAGE.manifest
    assert (await upstream.client.get(path_of(LAYER))).content == LAYER
    assert b"unlisted" not in upstream.downloads


async def test_a_download_takes_its_turn_in_the_share_of_its_client(
    upstream: Upstream, monkeypatch: pytest.MonkeyPatch
) -> None:
    shares: list[str] = []
    join = BlobQueue.join

    def record_share(queue: BlobQueue, share: str, *arguments: Any) -> Place:
        shares.append(share)
        return join(queue, share, *arguments)

    monkeypatch.setattr(BlobQueue, "join", record_share)
    monkeypatch.setattr(Request, "share", "project:team")
    upstream.open.set()
    assert (await upstream.client.get(path_of(LAYER))).content == LAYER
    assert set(shares) == {"project:team"}
