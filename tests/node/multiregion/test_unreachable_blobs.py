"""HEAD and mount do not claim a blob that no reachable member can deliver, and background copies are confirmed."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest

from chaos.harness import oci
from chaos.harness.images import (
    CONFIG,
    IMAGE_INDEX,
    IMAGE_MANIFEST,
    PLAIN_LAYER,
    build_index,
    build_manifest,
    descriptor_of,
    digest_of,
)
from consensus.model.names import Digest, StoreId
from node.cluster.inventory_db import InventoryReader
from node.cluster.keeping import keep
from node.registry.remote import reachability
from replication.copies.messages import KeepRequest
from replication.fetch import fetcher
from replication.peers.client import PeerClient
from replication.peers.messages import PeerRequest, PeerResponse
from tests.support.content import typed_digest
from tests.support.gateway.cluster import InProcessCluster, two_regions
from tests.support.http_server import on_uvloop
from tests.support.storage.file_stores import add_blob
from tests.support.waiting import until


@pytest.mark.parametrize("loss", ["unreachable", "deleted", "truncated"])
@on_uvloop
async def test_blob_that_its_holder_cannot_deliver_must_be_uploaded_again(cluster: InProcessCluster, loss: str) -> None:
    async with two_regions(cluster) as (eu, us):
        digest = await eu.push(b"layer")
        await us.record_blob(b"layer", eu.store_id)
        url, mount = f"/v2/team/app/blobs/{digest}", f"/v2/team/other/blobs/uploads/?mount={digest}&from=team/app"
        assert [(await us.client.head(url)).status_code, (await us.client.post(mount)).status_code] == [200, 201]

        if loss == "unreachable":
            await eu.stop_peer_api()
        else:
            file = eu.blobs.path(Digest.parse(digest))
            file.unlink()
            if loss == "truncated":
                file.touch()
        assert [(await us.client.head(url)).status_code, (await us.client.post(mount)).status_code] == [404, 202]
        await us.push(b"layer")
        assert (await us.client.head(url)).status_code == 200
        locations = us.state_reader.read_blocking(lambda txn: txn.blob_locations(Digest.parse(digest)))
        assert set(locations) == {eu.store_id, us.store_id}


@on_uvloop
async def test_copy_that_is_neither_recorded_nor_advertised_is_found(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fetcher, "PROPAGATION_SECONDS", 0.0)
    cluster.add("ap").listener.close()  # The member that took the pushes is down.
    async with two_regions(cluster) as (eu, us):
        monkeypatch.setattr(InventoryReader, "locations", lambda *_: ())
        for content, min_free_bytes in ((b"fetched", 0), (b"passed through", 2**62)):
            add_blob(eu.blobs, content)
            digest = await us.record_blob(content, StoreId("9" * 32))
            us.blobs._min_free_bytes = min_free_bytes
            assert (await us.client.head(f"/v2/team/app/blobs/{digest}")).status_code == 200
            assert (await us.client.get(f"/v2/team/app/blobs/{digest}")).content == content
        mount = f"/v2/team/other/blobs/uploads/?mount={digest}&from=team/app"
        assert (await us.client.post(mount)).status_code == 201


@on_uvloop
async def test_clients_that_skip_existing_images_do_not_find_one_with_a_lost_layer(cluster: InProcessCluster) -> None:
    async with two_regions(cluster) as (eu, us):
        layer = await eu.push(b"layer")
        await us.record_blob(b"layer", eu.store_id)
        await us.push(b"{}")
        image = build_manifest(descriptor_of(b"{}", CONFIG), [descriptor_of(b"layer", PLAIN_LAYER)])
        index = build_index([descriptor_of(image, IMAGE_MANIFEST)])
        for manifest, media_type in ((image, IMAGE_MANIFEST), (index, IMAGE_INDEX)):
            path = oci.manifest_path("team/app", digest_of(manifest))
            (await us.client.put(path, content=manifest, headers={"content-type": media_type})).raise_for_status()

        async def statuses(manifest: bytes) -> list[int]:
            path = oci.manifest_path("team/app", digest_of(manifest))
            agents = ("go-containerregistry", "oras/1.2.0", "containerd/2.0")
            return [(await us.client.head(path, headers={"user-agent": agent})).status_code for agent in agents]

        assert await statuses(image) == await statuses(index) == [200, 200, 200]
        eu.blobs.path(Digest.parse(layer)).unlink()
        assert await statuses(image) == await statuses(index) == [404, 404, 200]


@on_uvloop
async def test_silent_member_delays_only_the_first_check(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    requests = []

    async def never_respond(member: str, _: PeerRequest) -> PeerResponse:
        requests.append(member)
        return await asyncio.Future()

    async with two_regions(cluster) as (eu, us):
        peers = us.services.cluster._peers
        assert isinstance(peers, PeerClient)
        await peers.store_of("eu")
        monkeypatch.setattr(peers, "request", never_respond)
        for name, seconds in {"LATE_SECONDS": 0.05, "BUSY_SECONDS": 600}.items():
            monkeypatch.setattr(reachability, name, seconds)
        check = partial(reachability.StoreReachability(peers).any_delivers, [eu.store_id], typed_digest(b"layer"), 5)
        assert [await check(), await check()] == [False, False]
        assert requests == ["eu"]


@on_uvloop
async def test_copy_is_confirmed_only_after_it_has_been_fetched(cluster: InProcessCluster) -> None:
    async with two_regions(cluster) as (eu, us):
        digest = await eu.push(b"layer")
        await us.record_blob(b"layer", eu.store_id)
        await until(lambda: us.fetcher._source.rtt_seconds(eu.store_id) < float("inf"))
        request = KeepRequest(((digest, 5),), "background")
        assert (await keep.handler(us.services, request)).stored == ()
        await us.wait_for_blob(digest)
        assert (await keep.handler(us.services, request)).stored == (digest,)
