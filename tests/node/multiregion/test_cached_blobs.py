"""Tests of cached blobs that members advertise by gossip, including stale and invalid advertisements."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

import httpx
import msgspec
import pytest

from chaos.harness.images import digest_of
from consensus.model.names import Digest
from node.cluster.inventory_db import advertised_locations, inventory_file
from node.http.request import Receive, Scope, Send
from node.replicator import gossip
from replication.fetch.sources import BlobRequest
from replication.peers.inventory import INVENTORY_PATH, PAGE_ENTRIES, InventoryPage
from tests.support.content import MIB, noise
from tests.support.gateway.cluster import ClusterNode, InProcessCluster, first_region, peak_memory, two_regions
from tests.support.gateway.fake_peer import AsgiHandler, FakePeer, RangeRequest, fake_peer
from tests.support.gateway.node import error_code
from tests.support.gateway.replication import blob_url, peer_api_client, peer_routes
from tests.support.http_server import on_uvloop
from tests.support.storage.file_stores import add_blob
from tests.support.waiting import until

pytestmark = pytest.mark.e2e


@pytest.fixture(autouse=True)
def fast_gossip(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gossip, "TICK_SECONDS", 0.05)
    monkeypatch.setattr(gossip, "MAX_BACKOFF_SECONDS", 0.2)


def inventory_of(node: ClusterNode) -> Path:
    return inventory_file(node.config, "test")


async def until_advertised(node: ClusterNode, digest: str, store: str, *, advertised: bool = True) -> None:
    """Wait until the node's inventory lists the store as having a copy, or until it no longer does.

    A blob that is pushed during a node's first scan of its store may be advertised as a copy too.
    """
    file, found = inventory_of(node), Digest.parse(digest)
    await until(lambda: (store in advertised_locations(file, found)) == advertised)


def page(member: FakePeer, *digests: str, **changes: object) -> InventoryPage:
    added = tuple(Digest.parse(digest).packed for digest in digests)
    inventory_page = InventoryPage(
        store_id=member.store,
        incarnation="1" * 32,
        begin=0,
        end=len(added),
        compacted=0,
        more=False,
        scanned=True,
        added=added,
        removed=(),
    )
    return msgspec.structs.replace(inventory_page, **changes)


def respond_with(body: bytes) -> AsgiHandler:
    async def handler(scope: Scope, receive: Receive, send: Send) -> None:
        headers = [(b"content-length", b"%d" % len(body))]
        await send({"type": "http.response.start", "status": 200, "headers": headers})
        for at in range(0, len(body), MIB):
            await send({"type": "http.response.body", "body": body[at : at + MIB], "more_body": True})
        await send({"type": "http.response.body", "body": b""})

    return handler


async def respond_not_found(request: RangeRequest) -> None:
    await request.send({"type": "http.response.start", "status": 404, "headers": [(b"content-length", b"0")]})
    await request.send_body(b"", more=False)


@on_uvloop
async def test_advertised_copy_is_used_when_origin_is_unreachable(cluster: InProcessCluster) -> None:
    content = noise(MIB, "advertised")
    async with two_regions(cluster, "ap") as (eu, us), cluster.run_node("ap") as ap:
        digest = await eu.push(content)
        for node in (us, ap):
            await node.record_blob(content, eu.store_id)
        assert (await us.client.get(blob_url(digest))).content == content
        for node in (eu, ap):
            await until_advertised(node, digest, us.store_id)
        await eu.stop_peer_api()
        assert (await ap.client.get(blob_url(digest))).content == content
        assert peer_routes(us).count("peer_blob") == 1
        await until_advertised(us, digest, ap.store_id)


@on_uvloop
@pytest.mark.usefixtures("fetch_whole_pieces")
async def test_stale_advertisement_costs_one_request_and_is_removed(cluster: InProcessCluster) -> None:
    content = noise(MIB, "stale")
    async with fake_peer(cluster, "ap", respond_not_found) as ap, two_regions(cluster) as (eu, us):
        digest = await eu.push(content)
        await us.record_blob(content, eu.store_id)
        ap.inventory_handler = respond_with(page(ap, digest).encode())
        await until_advertised(us, digest, ap.store)
        us.prefer_sources(ap.store, eu.store_id)
        ap.inventory_handler = respond_with(page(ap, begin=1, end=1).encode())
        assert (await us.client.get(blob_url(digest))).content == content
        assert ap.offsets == [0]
        await until_advertised(us, digest, ap.store, advertised=False)


@on_uvloop
async def test_repeated_false_advertisement_costs_one_request_per_pull(cluster: InProcessCluster) -> None:
    content = noise(10_000, "repeated")
    async with fake_peer(cluster, "ap", respond_not_found) as ap, two_regions(cluster) as (eu, us):
        digest = await us.record_blob(content, eu.store_id)
        ap.inventory_handler = respond_with(page(ap, digest).encode())
        await until_advertised(us, digest, ap.store)
        for count in range(1, 4):
            answer = await us.client.get(blob_url(digest))
            assert (answer.status_code, error_code(answer)) == (503, "UNAVAILABLE")
            assert len(ap.offsets) <= count
        assert await eu.push(content) == digest
        assert (await us.client.get(blob_url(digest))).content == content


@on_uvloop
async def test_blob_is_lost_only_when_no_cached_copy_remains(
    cluster: InProcessCluster, caplog: pytest.LogCaptureFixture
) -> None:
    content = noise(1000, "lost or not")

    async def serve(request: RangeRequest) -> None:
        await handlers[-1](request)

    async def broken(request: RangeRequest) -> None:
        raise ConnectionError("injected failure")

    async def serve_content(request: RangeRequest) -> None:
        await request.send_all(content)

    handlers: list[Callable[[RangeRequest], Awaitable[None]]] = [broken]
    async with fake_peer(cluster, "ap", serve) as ap, two_regions(cluster) as (eu, us):
        digest = await us.record_blob(content, eu.store_id)  # eu never had the blob.
        ap.inventory_handler = respond_with(page(ap, digest).encode())
        await until_advertised(us, digest, ap.store)
        assert (await us.client.get(blob_url(digest))).status_code == 503
        assert "blob_lost" not in caplog.text
        handlers.append(respond_not_found)
        assert (await us.client.get(blob_url(digest))).status_code == 503
        assert "blob_lost" in caplog.text
        handlers.append(serve_content)
        ap.inventory_handler = respond_with(page(ap, digest, incarnation="2" * 32).encode())
        await until_advertised(us, digest, ap.store)
        assert (await us.client.get(blob_url(digest))).content == content


@on_uvloop
async def test_blob_that_moved_after_planning_is_not_reported_lost(
    cluster: InProcessCluster, caplog: pytest.LogCaptureFixture
) -> None:
    async with fake_peer(cluster, "ap", respond_not_found) as ap, two_regions(cluster) as (eu, us):
        digest = await eu.push(b"moved")
        await us.record_blob(b"moved", eu.store_id)
        us.fetcher.enqueue([BlobRequest(Digest.parse(digest), len(b"moved"), (ap.store,))])
        assert await us.wait_for_blob(digest)
        assert "blob_lost" not in caplog.text


@on_uvloop
async def test_cached_copy_is_passed_through_when_disk_is_full(cluster: InProcessCluster) -> None:
    content = noise(MIB, "passes")

    async def serve(request: RangeRequest) -> None:
        await request.send_all(content)

    async with fake_peer(cluster, "ap", serve) as ap, two_regions(cluster) as (eu, us):
        digest = await us.record_blob(content, eu.store_id)
        ap.inventory_handler = respond_with(page(ap, digest).encode())
        await until_advertised(us, digest, ap.store)
        us.blobs._min_free_bytes = 2**62
        assert (await us.client.get(blob_url(digest))).content == content
        assert not await us.has_blob(digest)


@on_uvloop
async def test_peer_request_for_missing_blob_starts_no_fetch(cluster: InProcessCluster) -> None:
    content = noise(1000, "no further")
    async with two_regions(cluster) as (eu, us), peer_api_client(us, cluster, cluster.endpoints["eu"].files) as client:
        digest = await eu.push(content)
        await us.record_blob(content, eu.store_id)
        assert (await client.get(f"/meridian/peer/v1/blobs/{digest}")).status_code == 404
        assert not us.fetcher.status.transfers
        assert not await us.has_blob(digest)


@on_uvloop
async def test_long_poll_ends_with_a_change_or_when_the_gateway_stops(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    waits: list[int] = []
    until_changed = gossip.InventoryIndex.until_changed

    async def record_wait(index: gossip.InventoryIndex, sequence: int) -> None:
        waits.append(sequence)
        await until_changed(index, sequence)

    monkeypatch.setattr(gossip.InventoryIndex, "until_changed", record_wait)
    monkeypatch.setattr("node.api.peer.app.LONG_POLL_SECONDS", 3600.0)
    async with first_region(cluster, "us") as eu, peer_api_client(eu, cluster, cluster.endpoints["us"].files) as client:

        async def poll_after(last: InventoryPage) -> asyncio.Task[httpx.Response]:
            query = f"incarnation={last.incarnation}&after={last.end}&wait=1"
            poll = asyncio.create_task(client.get(f"{INVENTORY_PATH}?{query}"))
            await until(lambda: last.end in waits)
            assert not poll.done()
            return poll

        await until(lambda: inventory_of(eu).exists())
        poll = await poll_after(InventoryPage.decode((await client.get(f"{INVENTORY_PATH}?wait=1")).content))
        digest = add_blob(eu.blobs, b"cached")
        eu.fetcher._cache_index.record_stored(digest)
        changed = InventoryPage.decode((await poll).content)
        assert changed.added == (digest.packed,)

        poll = await poll_after(changed)
        eu.management.stop_streams()
        assert (await poll).status_code == 200


@on_uvloop
async def test_inventory_endpoint_validates_query(cluster: InProcessCluster) -> None:
    async with two_regions(cluster) as (eu, _), peer_api_client(eu, cluster, cluster.endpoints["us"].files) as client:
        answer = await client.get(INVENTORY_PATH)
        first = InventoryPage.decode(answer.content)
        assert (first.store_id, first.begin) == (eu.store_id, 0)
        for query, status in {
            f"incarnation={first.incarnation}&after={first.end}&compacted=0": 200,
            "incarnation=%00%ff&after=5": 400,
            "incarnation=x&after=999999999999999999": 200,
            "after=9999999999999999999": 400,
            "after=-1": 400,
            "after=1&after=2": 400,
            "after=x": 400,
            "wait=x": 400,
            "compacted=1e3": 400,
            f"incarnation={'1' * 4000}": 200,
        }.items():
            found = await client.get(f"{INVENTORY_PATH}?{query}")
            assert found.status_code == status, query
            if status == 200:
                assert InventoryPage.decode(found.content).begin in {0, first.end}
        assert (await client.post(INVENTORY_PATH)).status_code == 405
        assert (await eu.client.get(INVENTORY_PATH)).status_code == 404


async def send_huge_body(scope: Scope, receive: Receive, send: Send) -> None:
    """Respond with a body of 1 GiB."""
    await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"%d" % 2**30)]})
    for _ in range(1024):
        await send({"type": "http.response.body", "body": bytes(MIB), "more_body": True})
    await send({"type": "http.response.body", "body": b""})


async def trickle_body(scope: Scope, receive: Receive, send: Send) -> None:
    await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"%d" % 2**30)]})
    while True:
        await send({"type": "http.response.body", "body": b"x", "more_body": True})
        await asyncio.sleep(0.05)


async def reset_connection(scope: Scope, receive: Receive, send: Send) -> None:
    raise ConnectionError("injected failure")


@pytest.mark.slow
@on_uvloop
@pytest.mark.parametrize(
    "lie",
    [
        "garbage",
        "huge-body",
        "trickle",
        "reset",
        "huge-page",
        "bad-cursor",
        "own-store",
        "other-store",
        "unknown-store",
    ],
)
async def test_invalid_inventory_response_is_ignored(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, lie: str
) -> None:
    if lie == "trickle":
        monkeypatch.setattr(gossip, "RESPONSE_TIMEOUT_SECONDS", 0.5)
    content = noise(1000, f"invalid inventory: {lie}")
    async with fake_peer(cluster, "ap") as ap, two_regions(cluster) as (eu, us):
        digest = await eu.push(content)
        await us.record_blob(content, eu.store_id)
        ap.inventory_handler = respond_with(page(ap, digest).encode())
        await until_advertised(us, digest, ap.store)
        polled = asyncio.Event()
        huge_page = page(ap, digest, end=1 << 40)
        handlers: dict[str, AsgiHandler] = {
            "garbage": respond_with(b"\xc1 garbage" * 1000),
            "huge-body": send_huge_body,
            "trickle": trickle_body,
            "reset": reset_connection,
            "huge-page": respond_with(msgspec.structs.replace(huge_page, added=huge_page.added * 1_000_000).encode()),
            "bad-cursor": respond_with(page(ap, begin=7, end=7).encode()),
            "own-store": respond_with(page(ap, store_id=us.store_id).encode()),
            "other-store": respond_with(page(ap, digest_of(b"false"), store_id=eu.store_id).encode()),
            "unknown-store": respond_with(page(ap, digest_of(b"false"), store_id="9" * 32).encode()),
        }
        before, count = peak_memory(reset=True), 0

        async def handler(scope: Scope, receive: Receive, send: Send) -> None:
            nonlocal count
            count += 1
            if count == 6:
                polled.set()
            await handlers[lie](scope, receive, send)

        ap.inventory_handler = handler
        await polled.wait()
        assert peak_memory() - before < 32 * MIB
        assert ap.store in advertised_locations(inventory_of(us), Digest.parse(digest))  # Unchanged.
        assert advertised_locations(inventory_of(us), Digest.parse(digest_of(b"false"))) == ()
        if lie not in {"trickle", "reset"}:
            assert "inventory_rejected" in caplog.text
        ap.inventory_handler = respond_with(page(ap, digest_of(b"new"), incarnation="2" * 32).encode())
        await until_advertised(us, digest_of(b"new"), ap.store)
        await until_advertised(us, digest, ap.store, advertised=False)
        assert (await us.client.get(blob_url(digest))).content == content


@on_uvloop
async def test_inventory_paging_stops_at_advertised_blob_limit(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.cluster.inventory_db.MAX_ADVERTISED_BLOBS", 10_000)
    async with fake_peer(cluster, "ap") as ap, two_regions(cluster) as (_, us):
        max_cursor = 0

        async def handler(scope: Scope, receive: Receive, send: Send) -> None:
            nonlocal max_cursor
            after = int(httpx.QueryParams(scope["query_string"].decode())["after"])
            max_cursor = max(max_cursor, after)
            added = tuple(b"\x01" + number.to_bytes(32, "big") for number in range(after, after + PAGE_ENTRIES))
            inventory_page = page(ap, begin=after, end=after + PAGE_ENTRIES, added=added, more=True)
            await respond_with(inventory_page.encode())(scope, receive, send)

        ap.inventory_handler = handler
        await until(lambda: max_cursor >= 3 * PAGE_ENTRIES)
        await asyncio.sleep(0.5)
        assert max_cursor == 3 * PAGE_ENTRIES
        assert not us.fetcher.status.transfers
