"""By default, a push returns when two stores have its layers, or else with a warning."""

from __future__ import annotations

import asyncio
from itertools import chain

import pytest

from chaos.harness.images import digest_of
from consensus.model.names import Digest
from consensus.model.policy import BandwidthLimit, DurabilityRule, ReplicationPolicy, ResidencyRule
from node.registry.durability import gate
from node.replicator.rpc import ReplicatorClient
from tests.support.content import MIB, noise
from tests.support.gateway.cluster import REPOSITORY, set_roles
from tests.support.gateway.node import image
from tests.support.gateway.replication import (
    EMPTY,
    blob_locations,
    copy_requests,
    management_client,
    peer_routes,
    put_manifest,
    set_policy,
    three_regions,
)
from tests.support.http_server import on_uvloop
from tests.support.waiting import until
from tests.support.work.steps import record_calls

pytestmark = pytest.mark.e2e

ALL = ("**",)
LAYER = b"a layer that must survive"


def default_cluster(cluster, **policy):
    return three_regions(cluster, ReplicationPolicy(**policy), default_copies=2)


async def push(node, layer=LAYER, tag="v1"):
    """Push an image, which must succeed, and return the warning of its manifest."""
    for content in (EMPTY, layer):
        await node.push(content)
    response = await put_manifest(node, image(layer), tag)
    assert response.status_code == 201, response.text
    return response.headers.get("warning", "")


async def names_with(layer, *nodes):
    return [node.name for node in nodes if await node.has_blob(digest_of(layer))]


@pytest.mark.parametrize("size_bytes", [100, 5 * MIB])
@on_uvloop
async def test_push_returns_when_the_nearest_other_region_has_its_layers(cluster, size_bytes):
    async with default_cluster(cluster) as (eu, us, ap):
        layer = noise(size_bytes, "nearest")
        assert await push(eu, layer) == ""
        assert await names_with(layer, us, ap) == ["us"]
        await until(lambda: blob_locations(eu, layer) == {eu.store_id, us.store_id})


@on_uvloop
async def test_layers_that_have_their_copies_cost_no_request(cluster):
    async with default_cluster(cluster) as (eu, us, _):
        await push(eu)
        await until(lambda: len(blob_locations(eu, LAYER)) == len(blob_locations(eu, EMPTY)) == 2)
        requests = us.peer_recorder.started
        assert "warning" not in (await put_manifest(eu, image(LAYER), "v2")).headers
        assert us.peer_recorder.started == requests


@pytest.mark.parametrize(("regions", "expected"), [({"us": "eu"}, ["ap"]), ({"us": "eu", "ap": "eu"}, ["us"])])
@on_uvloop
async def test_another_store_of_the_region_is_used_only_if_no_other_region_can(cluster, regions, expected):
    cluster.regions |= regions
    async with default_cluster(cluster) as (eu, us, ap):
        assert await push(eu) == ""
        assert await names_with(LAYER, us, ap) == expected


@on_uvloop
async def test_unreachable_store_is_replaced_and_without_any_the_push_warns(cluster):
    async with default_cluster(cluster) as (eu, us, ap):
        await us.stop_peer_api()
        assert await push(eu, b"while one is down") == ""
        assert await names_with(b"while one is down", us, ap) == ["ap"]

        await ap.stop_peer_api()
        warning = await push(eu, b"while both are down", "v2")
        assert warning.startswith('299 - "some layers are in only one store until they have been copied: no other')


@on_uvloop
async def test_full_store_is_replaced_by_one_of_the_same_region_and_is_not_waited_for(cluster, monkeypatch):
    cluster.regions["ap"] = "eu"
    async with default_cluster(cluster) as (eu, us, ap):
        monkeypatch.setattr(us.blobs, "_min_free_bytes", 1 << 60)
        assert await push(eu, b"finds room at home") == ""
        assert await names_with(b"finds room at home", us, ap) == ["ap"]

        monkeypatch.setattr(ap.blobs, "_min_free_bytes", 1 << 60)
        assert "has room" in await push(eu, b"finds no room", "v2")


@on_uvloop
async def test_denied_regions_and_edges_get_no_second_copy(cluster):
    denial = ResidencyRule(repositories=ALL, denied_regions=("us",))
    async with default_cluster(cluster, residency=(denial,)) as (eu, us, ap):
        await set_roles((eu, us, ap), ap="edge")
        assert "no other store may have them" in await push(eu, b"stays in eu")
        assert await names_with(b"stays in eu", us, ap) == []


@on_uvloop
async def test_pending_layer_reaches_a_region_that_is_denied_only_to_other_repositories(cluster, monkeypatch):
    monkeypatch.setattr("node.registry.intents.writer.BATCH_SECONDS", 600)
    denial = ResidencyRule(repositories=("hr/**",), allowed_regions=("eu",))
    async with default_cluster(cluster, residency=(denial,)) as (eu, us, ap):
        assert await push(eu, b"is not recorded yet") == ""
        assert await names_with(b"is not recorded yet", us, ap) == ["us"]


@on_uvloop
async def test_promotion_waits_for_the_second_copy_and_warns_without_one(cluster):
    one_copy = DurabilityRule(repositories=(str(REPOSITORY),), copies=1)
    async with default_cluster(cluster, durability=(one_copy,)) as (eu, us, ap), management_client(eu) as api:

        async def promote(layer):
            await push(eu, layer)
            for content in (EMPTY, layer):
                await us.record_blob(content, eu.store_id)
            assert await names_with(layer, us, ap) == []
            request = {"images": [{"source": f"{REPOSITORY}:v1", "target": "prod/app"}]}
            (promoted,) = (await api.post("/api/v1/promotions", json=request)).raise_for_status().json()["images"]
            return promoted["warnings"]

        assert await promote(LAYER) == []
        assert await names_with(LAYER, us, ap) == ["us"]

        await us.stop_peer_api()
        await ap.stop_peer_api()
        (warning,) = await promote(b"while both are down")
        assert "in only one store" in warning


@on_uvloop
async def test_push_at_an_edge_gets_two_copies_elsewhere(cluster):
    async with default_cluster(cluster) as (eu, us, ap):
        await set_roles((eu, us, ap), eu="edge")
        assert await push(eu, b"from an edge") == ""
        assert await names_with(b"from an edge", us, ap) == ["us", "ap"]


@on_uvloop
async def test_cluster_with_one_store_sends_no_warning(cluster):
    async with default_cluster(cluster) as (eu, us, ap):
        await set_roles((eu, us, ap), us="witness", ap="edge")
        assert await push(eu) == ""


@pytest.mark.parametrize("fields", [{"copies": 1}, {"copies": 2, "wait_on_push": False}])
@on_uvloop
async def test_cluster_wide_rule_can_end_the_wait(cluster, fields):
    async with default_cluster(cluster, durability=(DurabilityRule(repositories=ALL, **fields),)) as (eu, us, ap):
        assert await push(eu) == ""
        assert copy_requests(us) + copy_requests(ap) == 0


@on_uvloop
async def test_rule_that_leaves_out_wait_on_push_keeps_the_default_wait(cluster):
    async with default_cluster(cluster, durability=(DurabilityRule(repositories=ALL, copies=3),)) as (eu, us, ap):
        assert await push(eu, b"two now and one later") == ""
        assert await names_with(b"two now and one later", us, ap) == ["us"]


@on_uvloop
async def test_bandwidth_limit_holds_back_only_a_copy_that_would_take_too_long(cluster):
    async with default_cluster(cluster) as (eu, us, ap):
        await set_policy((eu, us, ap), ReplicationPolicy(limits=(BandwidthLimit(bytes_per_second=256 * 1024),)))
        await us.record_blob(EMPTY, eu.store_id)  # The first blob of a repository is recorded at once.
        await us.record_blob(b"small enough for the limit", eu.store_id)
        assert await push(eu, b"small enough for the limit") == ""
        large = noise(5 * MIB, "held back")
        assert "its bandwidth is limited" in await push(eu, large, "v2")
        assert await names_with(large, us, ap) == []


@on_uvloop
async def test_push_that_finds_no_memory_to_wait_is_refused_and_does_not_get_one_copy(cluster, monkeypatch):
    monkeypatch.setattr(gate, "MAX_WAITING_BLOBS", 1)
    async with default_cluster(cluster) as (eu, _, _):
        for content in (EMPTY, LAYER):
            await eu.push(content)
        assert (await put_manifest(eu, image(LAYER))).status_code == 429


@on_uvloop
async def test_layer_that_is_pushed_again_after_its_deletion_is_recorded_at_once(cluster):
    """The other stores fetch no blob that the log has in no repository."""
    async with default_cluster(cluster) as (eu, _, _):
        await push(eu)
        digest = await eu.push(b"deleted and pushed again")
        assert (await eu.client.delete(f"/v2/{REPOSITORY}/blobs/{digest}")).status_code == 202
        await eu.push(b"deleted and pushed again")
        assert eu.state_reader.read_blocking(lambda txn: txn.repositories_with(Digest.parse(digest), 1)) == [REPOSITORY]


@pytest.mark.parametrize(("round_trip", "max_requests"), [(0.0, 1), (0.08, 3)])
@on_uvloop
async def test_small_layers_that_arrive_together_take_few_requests_and_no_call_to_a_replicator(
    cluster, monkeypatch, round_trip, max_requests
):
    monkeypatch.setattr("node.runtime.faults.FaultFile.link_delay", lambda *_: round_trip)
    monkeypatch.setattr("node.registry.intents.writer.BATCH_SECONDS", 600)
    monkeypatch.setattr("replication.copies.uploads.LINGER_SECONDS", 600)  # However slowly this machine uploads.
    async with default_cluster(cluster) as (eu, us, ap):
        await push(eu, b"opens an intent")
        await until(lambda: copy_requests(us))
        requests_before = [len(peer_routes(node)) for node in (eu, us, ap)]
        calls = [record_calls(monkeypatch, ReplicatorClient, name) for name in ("_stream", "_try_send")]

        layers = [noise(200_000, f"sent {number}") for number in range(5)]
        await asyncio.gather(*map(eu.push, layers))
        assert "warning" not in (await put_manifest(eu, image(*layers), "v2")).headers
        assert [await names_with(layer, us, ap) for layer in layers] == [["us"]] * 5
        assert all(blob_locations(eu, layer) == {eu.store_id, us.store_id} for layer in layers)

        await until(lambda: us.peer_recorder.started == len(us.peer_recorder.finished))
        routes = [peer_routes(node)[before:] for node, before in zip((eu, us, ap), requests_before, strict=True)]
        requests = [route for route in chain(*routes) if route != "identity"]
        assert set(requests) == {"sent_batch"}
        assert len(requests) <= max_requests
        assert [call for call in chain(*calls) if b"UntilInventoryChanged" not in call[1].message] == []
