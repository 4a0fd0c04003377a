"""Tests of what a pull check reports about other regions and the links between them."""

from __future__ import annotations

from dataclasses import replace

from tests.support.gateway.cluster import ClusterNode, InProcessCluster, two_regions
from tests.support.gateway.node import image
from tests.support.gateway.replication import EMPTY, blob_url, form_cluster, management_client, push_manifest
from tests.support.http_server import on_uvloop
from tests.support.management import Json, document

LAYER = b"a layer in another region" * 1000
RATE = {"bytes_per_second": 1 << 20}
LIMITS = [
    document("BandwidthLimit", "atlantic", {"sources": ["eu"], "targets": ["us"], **RATE}),
    document("BandwidthLimit", "reverse", {"sources": ["us"], **RATE}),
    document("BandwidthLimit", "background", {"classes": ["policy"], **RATE}),
]


async def check(node: ClusterNode, region: str) -> Json:
    async with management_client(node) as client:
        response = await client.get("/api/v1/pull-checks/team/app", params={"reference": "v1", "region": region})
    assert response.status_code == 200, response.text
    return dict(response.json())


@on_uvloop
async def test_check_names_the_source_and_its_limit_until_it_is_unreachable(cluster: InProcessCluster) -> None:
    cluster.stores = cluster.directory / "stores"  # The shared stores can have the configuration already.
    async with two_regions(cluster) as (eu, us), management_client(us) as client:
        await form_cluster(eu, us)
        for content in (EMPTY, LAYER):
            digest = await eu.push(content)
            await us.record_blob(content, eu.store_id)
        for node in (eu, us):
            await push_manifest(node, image(LAYER))
        (await client.post("/api/v1/apply", json={"resources": LIMITS})).raise_for_status()

        answer = await check(eu, "us")
        (source,) = answer["sources"]
        assert answer["allowed"]
        assert (source["member"], source["blobs"], source["limits"]) == ("eu", 2, {"atlantic": 1 << 20})
        assert (await check(us, "eu"))["sources"][0]["is_local"]
        assert not await us.has_blob(digest)

        await eu.stop_peer_api()
        answer = await check(us, "us")
        assert (answer["result"], "stored only on eu" in answer["reason"]) == ("refused", True)
        assert (await us.client.head(blob_url(digest))).status_code == 404
        assert (await check(us, "eu"))["result"] == "unknown"
        assert (await client.get("/api/v1/tag-details/team/app")).json()["items"][0]["missing_members"] == ["eu"]

        eu.management = replace(eu.management, client_refusal=lambda: "a drill is running")
        assert (await check(eu, "eu"))["reason"] == "a drill is running"
