"""Tests of prefetching the other layers of an image when a client pulls one of them."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock

import httpx
import pytest

from chaos.harness.images import IMAGE_MANIFEST
from consensus.model.names import Digest
from node.access import UNRESTRICTED, NoAuthentication
from node.api.oci.app import create_app
from node.api.oci.context import AccessControl
from node.registry.reachable import ReachableBlobs
from tests.support.content import noise, typed_digest
from tests.support.gateway.cluster import REPOSITORY, ClusterNode, InProcessCluster, two_regions
from tests.support.gateway.fake_peer import RangeRequest, fake_peer
from tests.support.gateway.node import image
from tests.support.gateway.replication import blob_url, peer_routes
from tests.support.http_server import on_uvloop
from tests.support.waiting import until

pytestmark = [pytest.mark.e2e, pytest.mark.usefixtures("fetch_whole_pieces")]


async def push_image(source: ClusterNode, target: ClusterNode, *contents: bytes) -> list[str]:
    """Push the blobs to one node, and record them and their manifest on the other. Return the blobs' digests."""
    digests = []
    for content in (b"{}", *contents):
        digests.append(await source.push(content))
        await target.record_blob(content, source.store_id)
    content = image(*digests[1:])
    headers = {"content-type": IMAGE_MANIFEST}
    put = await target.client.put(f"/v2/{REPOSITORY}/manifests/v{len(contents)}", content=content, headers=headers)
    assert put.status_code == 201, put.text
    return digests


async def has_blobs(node: ClusterNode, *digests: str) -> bool:
    return all([await node.has_blob(digest) for digest in digests])


@on_uvloop
async def test_pulling_one_layer_prefetches_its_siblings(cluster: InProcessCluster) -> None:
    contents = [noise(300_000, f"ahead {number}") for number in range(6)]
    async with two_regions(cluster) as (eu, us):
        us.blobs.path(typed_digest(b"{}")).unlink(missing_ok=True)  # Other tests leave it in the shared store.
        config, *layers = await push_image(eu, us, *contents)
        await until(lambda: peer_routes(eu).count("peer_blob") == 7)  # The push has had each blob confirmed.
        eu.peer_recorder.finished.clear()
        await us.client.head(blob_url(layers[0]))
        await asyncio.sleep(0.2)
        await until(lambda: "peer_blob" in peer_routes(eu))
        assert [record.method for record in eu.peer_recorder.finished if record.route == "peer_blob"] == ["HEAD"]
        assert (await us.client.get(blob_url(layers[0]))).content == contents[0]
        await until(lambda: has_blobs(us, config, *layers))
        await until(lambda: peer_routes(eu).count("peer_blob") >= 8)  # eu counts a request after its last byte.
        request_count = peer_routes(eu).count("peer_blob")
        assert request_count == 8
        for digest, content in zip(layers, contents, strict=True):
            assert (await us.client.get(blob_url(digest))).content == content
        assert peer_routes(eu).count("peer_blob") == request_count


@on_uvloop
async def test_pull_joins_prefetch_in_progress(cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ReachableBlobs, "find_unreachable", AsyncMock(return_value=[]))  # The fake peer has no HEAD.
    first, second = noise(1000, "first"), noise(1_500_000, "second")

    async def pause_midway(request: RangeRequest) -> None:
        await request.send_partial(second, 300_000)
        await request.resume.wait()
        await request.send_rest(second)

    async with fake_peer(cluster, "ap", pause_midway) as ap, two_regions(cluster) as (eu, us):
        await us.record_blob(second, ap.store)
        digest = await eu.push(first)
        await us.record_blob(first, eu.store_id)
        content = image(digest, prefetched := await us.record_blob(second, ap.store))
        await us.record_blob(b"{}", eu.store_id)
        await eu.push(b"{}")
        headers = {"content-type": IMAGE_MANIFEST}
        put = await us.client.put(f"/v2/{REPOSITORY}/manifests/v1", content=content, headers=headers)
        assert put.status_code == 201, put.text
        assert (await us.client.get(blob_url(digest))).content == first
        await until(lambda: ap.offsets)
        async with us.client.stream("GET", blob_url(prefetched)) as answer:
            received = b""
            async for chunk in answer.aiter_raw():
                received += chunk
                ap.resume.set()
        assert received == second
        assert ap.offsets[0] == 0
        assert set(ap.offsets[1:]) <= {300_000}


@on_uvloop
async def test_lost_sibling_does_not_block_requested_layers(cluster: InProcessCluster) -> None:
    contents = [noise(5000, f"some {number}") for number in range(4)]
    async with two_regions(cluster) as (eu, us):
        config, *layers = await push_image(eu, us, *contents)
        missing = await us.record_blob(b"lost layer", eu.store_id)
        manifest = image(layers[0], missing)
        headers = {"content-type": IMAGE_MANIFEST}
        await us.client.put(f"/v2/{REPOSITORY}/manifests/broken", content=manifest, headers=headers)
        for digest, content in zip(layers, contents, strict=True):
            assert (await us.client.get(blob_url(digest))).content == content
        assert (await us.client.get(blob_url(missing))).status_code == 503
        assert (await us.client.get(blob_url(config))).content == b"{}"


@on_uvloop
async def test_redirect_to_bucket_is_recorded_as_pull(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    pulls = []

    async def link(digest: Digest) -> str:
        return f"http://bucket/{digest.hex}"

    async with two_regions(cluster) as (eu, _):
        digest = await eu.push(b"content")
        monkeypatch.setattr(eu.services.remote.blobs, "record_pull", lambda *read: pulls.append(tuple(map(str, read))))
        transport = httpx.ASGITransport(
            app=create_app(
                eu.registry,
                config=eu.config,
                access_control=AccessControl(NoAuthentication(UNRESTRICTED)),
                redirect_url=link,
            )
        )
        async with httpx.AsyncClient(transport=transport, base_url="http://registry") as client:
            assert (await client.get(blob_url(digest))).status_code == 307
    assert pulls == [(REPOSITORY, digest)]
