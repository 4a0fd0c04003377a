"""Tests of pushes that succeed only once their blobs are stored in several regions."""

from __future__ import annotations

import asyncio
import threading
import time
from pathlib import Path
from typing import Any

import pytest

from chaos.harness.images import IMAGE_INDEX, IMAGE_MANIFEST, digest_of
from consensus.model.names import Digest
from consensus.model.policy import ReplicationPolicy, ReplicationRule, ResidencyRule
from node.cluster import keeping
from node.registry.durability import gate
from replication.copies import targets, waiting_push
from tests.support.content import MIB
from tests.support.gateway.cluster import REPOSITORY, InProcessCluster, set_roles, two_regions
from tests.support.gateway.node import error_code, image, in_process_node, index
from tests.support.gateway.policy import replace_policy
from tests.support.gateway.replication import (
    EMPTY,
    ThreeNodes,
    blob_locations,
    copy_requests,
    durable,
    push_manifest,
    put_manifest,
    set_policy,
    store_copies,
    three_regions,
)
from tests.support.http_server import on_uvloop
from tests.support.waiting import TIMEOUT_SECONDS, until

pytestmark = pytest.mark.e2e


async def push_blobs(nodes: ThreeNodes, *contents: bytes) -> None:
    """Push the blobs to the first node, and record their location on the other nodes."""
    for content in contents:
        await nodes[0].push(content)
        for other in nodes[1:]:
            await other.record_blob(content, nodes[0].store_id)


@on_uvloop
async def test_manifest_is_accepted_once_blobs_are_in_two_regions(cluster: InProcessCluster) -> None:
    async with three_regions(cluster, durable()) as (eu, us, ap):
        layer = b"in two regions" * (MIB // 4)
        await push_blobs((eu, us, ap), EMPTY, layer)
        await push_manifest(eu, image(layer))
        replicas = [region for region in (us, ap) if await region.has_blob(digest_of(layer))]
        assert len(replicas) == 1
        assert await replicas[0].has_blob(digest_of(EMPTY))
        assert blob_locations(eu, layer) == {eu.store_id, replicas[0].store_id}
        await push_manifest(eu, image(layer), "again")
        assert copy_requests(ap) == 0  # The log now records which region has the copy.


@on_uvloop
async def test_region_receiving_manifest_fetches_blobs_and_counts(cluster: InProcessCluster) -> None:
    async with three_regions(cluster, durable()) as (eu, us, ap):
        await push_blobs((eu, us, ap), EMPTY, b"pushed to eu")
        await push_manifest(us, image(b"pushed to eu"))
        assert await us.has_blob(digest_of(b"pushed to eu"))


@on_uvloop
async def test_index_push_replicates_blobs_of_child_manifests(cluster: InProcessCluster) -> None:
    async with three_regions(cluster, ReplicationPolicy()) as (eu, us, ap):
        await push_blobs((eu, us, ap), EMPTY, b"below")
        child = image(b"below")
        await push_manifest(eu, child, digest_of(child))
        assert copy_requests(us) + copy_requests(ap) == 0
        await set_policy((eu, us, ap), durable(3))
        await push_manifest(eu, index(child), "all", IMAGE_INDEX)
        assert await us.has_blob(digest_of(b"below"))
        assert await ap.has_blob(digest_of(b"below"))


@on_uvloop
async def test_index_with_too_many_manifests_is_rejected(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.registry.durability.gate.MAX_IMAGE_BLOBS", 2)
    async with three_regions(cluster, ReplicationPolicy()) as (eu, us, ap):
        await push_blobs((eu, us, ap), EMPTY, b"one")
        child = image(b"one")
        await push_manifest(eu, child, digest_of(child))
        for _ in range(3):
            child = index(child)
            await push_manifest(eu, child, digest_of(child), IMAGE_INDEX)
        await set_policy((eu, us, ap), durable())
        response = await put_manifest(eu, index(child), "all", IMAGE_INDEX)
        assert (response.status_code, error_code(response)) == (400, "MANIFEST_INVALID")


@on_uvloop
async def test_index_with_too_many_blobs_is_rejected(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.registry.durability.gate.MAX_IMAGE_BLOBS", 2)
    async with three_regions(cluster, ReplicationPolicy()) as (eu, us, ap):
        await push_blobs((eu, us, ap), EMPTY, b"one", b"two")
        child = image(b"one", b"two")
        await push_manifest(eu, child, digest_of(child))
        await set_policy((eu, us, ap), durable())
        response = await put_manifest(eu, index(child), "all", IMAGE_INDEX)
        assert (response.status_code, error_code(response)) == (400, "MANIFEST_INVALID")


@on_uvloop
async def test_large_image_is_copied_with_few_requests_at_a_time(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A member shares its time among the requests, so all of them would time out if there were dozens."""
    monkeypatch.setattr(waiting_push, "MAX_KEPT_BLOBS", 1)
    async with three_regions(cluster, ReplicationPolicy()) as (eu, us, ap):
        await set_roles((eu, us, ap), ap="edge")
        layers, active, counts = [b"%d" % number for number in range(6)], list[object](), list[int]()
        await push_blobs((eu, us, ap), EMPTY, *layers)
        await set_policy((eu, us, ap), durable())
        keep = targets.Target.keep

        async def counted(target: targets.Target, request: Any) -> Any:
            active.append(target.member.name)
            counts.append(active.count("us"))
            try:
                async for report in keep(target, request):
                    yield report
            finally:
                active.remove(target.member.name)

        monkeypatch.setattr(targets.Target, "keep", counted)
        await push_manifest(eu, image(*layers))
        assert all(blob_locations(eu, layer) == {eu.store_id, us.store_id} for layer in layers)
        assert max(counts) <= waiting_push.MAX_MEMBER_REQUESTS


@on_uvloop
async def test_blobs_of_waiting_pushes_are_limited(cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gate, "MAX_WAITING_BLOBS", 4)
    async with three_regions(cluster, durable()) as (eu, us, ap):
        await push_blobs((eu, us, ap), EMPTY, b"one", b"two")
        assert (await put_manifest(eu, image(b"one", b"two"))).status_code == 429
        await push_manifest(eu, image(b"one"))


@on_uvloop
async def test_copy_request_returns_once_all_blobs_are_stored(cluster: InProcessCluster) -> None:
    async with two_regions(cluster) as (eu, us):
        digest = Digest.parse(await eu.push(b"fetched for a push elsewhere"))
        copy_request = store_copies(us, {digest: 28}, 600.0)
        copy_task = asyncio.create_task(copy_request)
        await asyncio.sleep(0)
        await us.record_blob(b"fetched for a push elsewhere", eu.store_id)
        answer = await copy_task
        assert (answer.stored, answer.reason, answer.store_id) == ((str(digest),), "", us.store_id)
        assert us.blobs.contains(digest)


@on_uvloop
async def test_fetching_starts_before_all_blobs_have_been_checked(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With a slow store, every request for many blobs would otherwise time out without fetching any."""
    monkeypatch.setattr(keeping, "BATCH_SIZE", 1)
    monkeypatch.setattr("node.cluster.this_member.MAX_CONCURRENT_CONFIRMS", 1)
    async with two_regions(cluster) as (eu, us):
        digests = [Digest.parse(await eu.push(content)) for content in (b"one", b"two")]
        for content in (b"one", b"two"):
            await us.record_blob(content, eu.store_id)
        confirm, has_first = us.blobs.confirm, threading.Event()

        def slow_confirm(digest: Digest, size_bytes: int) -> bool:
            assert digest == digests[0] or has_first.wait(TIMEOUT_SECONDS)
            return confirm(digest, size_bytes)

        monkeypatch.setattr(us.blobs, "confirm", slow_confirm)
        copying = asyncio.create_task(store_copies(us, dict.fromkeys(digests, 3), 600))
        await until(lambda: us.blobs.contains(digests[0]))
        has_first.set()
        assert sorted((await copying).stored) == sorted(map(str, digests))


@on_uvloop
async def test_unknown_blobs_are_looked_up_in_batches(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each lookup opens the state database, so one lookup per blob would keep a gateway busy on a large image."""
    async with two_regions(cluster) as (_, us):
        reads, this_member = list[object](), us.services.this_member
        original_read = this_member.read_local

        async def counted(function: Any) -> Any:
            reads.append(function)
            return await original_read(function)

        monkeypatch.setattr(this_member, "read_local", counted)
        blobs = {Digest.parse(digest_of(b"%d" % number)): 3 for number in range(100)}
        answer = await store_copies(us, blobs, 0.5)
        assert answer.stored == ()
        assert len(reads) < 20


@on_uvloop
async def test_push_fails_with_503_at_deadline_and_retry_succeeds(cluster: InProcessCluster) -> None:
    async with three_regions(cluster, ReplicationPolicy()) as (eu, us, ap):
        for content in (EMPTY, b"not known elsewhere yet"):
            await eu.push(content)
        await set_policy((eu, us, ap), durable(deadline_seconds=3))
        manifest, started_at = image(b"not known elsewhere yet"), time.monotonic()
        response = await put_manifest(eu, manifest)
        assert time.monotonic() - started_at >= 3
        assert (response.status_code, error_code(response), response.headers["retry-after"]) == (
            503,
            "UNAVAILABLE",
            "5",
        )
        error = response.json()["errors"][0]
        assert "did not reach 2 regions within 3 s" in error["message"]
        missing = {each["region"]: each for each in error["detail"]["missing"]}
        assert {*missing} <= {"us", "ap"}
        assert all(digest_of(b"not known elsewhere yet") in each["digests"] for each in missing.values())
        assert missing
        assert (await eu.client.get(f"/v2/{REPOSITORY}/manifests/v1")).status_code == 404
        for region in (us, ap):  # A request is counted only after it has finished.
            await until(lambda: region.peer_recorder.started == len(region.peer_recorder.finished))  # noqa: B023
        requests_before = copy_requests(us) + copy_requests(ap)
        headers = {"content-type": IMAGE_MANIFEST, "if-match": f'"{digest_of(b"another")}"'}
        conflict = await eu.client.put(f"/v2/{REPOSITORY}/manifests/v1", content=manifest, headers=headers)
        assert conflict.status_code == 412
        # No copies are requested for a push whose precondition fails.
        assert copy_requests(us) + copy_requests(ap) == requests_before
        assert (await eu.client.get(f"/v2/{REPOSITORY}/manifests/{digest_of(manifest)}")).status_code == 404
        for content in (EMPTY, b"not known elsewhere yet"):
            await us.record_blob(content, eu.store_id)
        await set_policy((eu, us, ap), durable())
        await push_manifest(eu, manifest)
        assert await us.has_blob(digest_of(b"not known elsewhere yet"))


@on_uvloop
async def test_denied_regions_and_edges_do_not_count(cluster: InProcessCluster) -> None:
    residency_rule = ResidencyRule(repositories=("team/app",), denied_regions=("us",))
    preferred = ReplicationRule(name="preferred", repositories=("team/*",), regions=("ap",), tags=("never",))
    async with three_regions(cluster, durable(residency=(residency_rule,), rules=(preferred,))) as (eu, us, ap):
        layer = digest_of(b"denied in us")
        await push_blobs((eu, us, ap), EMPTY, b"denied in us")
        await push_manifest(eu, image(layer))
        assert await ap.has_blob(layer)
        assert not await us.has_blob(layer)
        # The deadline is longer than the client's timeout, so a response proves that the push failed early.
        await set_policy((eu, us, ap), durable(deadline_seconds=600, residency=(residency_rule,)))
        await set_roles((eu, us, ap), ap="edge")
        response = await put_manifest(eu, image(layer), "v2")
        assert response.status_code == 503
        reasons = {each["region"]: each["reason"] for each in response.json()["errors"][0]["detail"]["missing"]}
        assert "a residency rule denies the repository's blobs" in reasons["us"]
        assert "is an edge" in reasons["ap"]


@on_uvloop
async def test_push_at_an_edge_waits_for_copies_in_two_full_regions(cluster: InProcessCluster) -> None:
    async with three_regions(cluster, durable()) as (eu, us, ap):
        await set_roles((eu, us, ap), eu="edge")
        layer = digest_of(b"from the edge")
        await push_blobs((eu, us, ap), EMPTY, b"from the edge")
        await push_manifest(eu, image(layer))
        assert await us.has_blob(layer)
        assert await ap.has_blob(layer)


@on_uvloop
async def test_unreachable_region_is_replaced_until_too_few_remain(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    preferred = ReplicationRule(name="preferred", repositories=("team/*",), regions=("us",), tags=("never",))
    async with three_regions(cluster, durable(rules=(preferred,))) as (eu, us, ap):
        layer = digest_of(b"while one is gone")
        await push_blobs((eu, us, ap), EMPTY, b"while one is gone")
        await us.stop_peer_api()
        await push_manifest(eu, image(layer))
        assert await ap.has_blob(layer)
        await ap.stop_peer_api()
        monkeypatch.setattr("replication.copies.quorum.LATE_SECONDS", 0.3)
        # The deadline is longer than the client's timeout, so a response proves that the push failed early.
        await set_policy((eu, us, ap), durable(deadline_seconds=600, rules=(preferred,)))
        response = await put_manifest(eu, image(await eu.push(b"while both are gone")), "v2")
        assert response.status_code == 503
        assert "fewer can store them now" in response.json()["errors"][0]["message"]


@on_uvloop
async def test_quorum_failure_logs_reason_for_each_member(
    cluster: InProcessCluster, caplog: pytest.LogCaptureFixture
) -> None:
    cluster.regions["ap"] = "us"
    async with three_regions(cluster, ReplicationPolicy()) as nodes:
        await push_blobs(nodes, EMPTY)
        await set_policy(nodes, durable(3))
        assert (await put_manifest(nodes[0], image(EMPTY))).status_code == 503
        (log_fields,) = (vars(record) for record in caplog.records if record.message == "push_quorum_failed")
        assert log_fields["members"].keys() == {"us", "ap"}


@on_uvloop
async def test_recorded_location_counts_only_after_store_confirms_it(cluster: InProcessCluster) -> None:
    """The log lists `us` as a location of the blob, but its store has lost the blob."""
    async with three_regions(cluster, ReplicationPolicy()) as (eu, us, ap):
        await push_blobs((eu, us, ap), EMPTY, b"lost")
        await set_policy((eu, us, ap), durable())
        for region in (eu, us, ap):
            await region.record_blob(b"lost", us.store_id)
            await region.record_blob(EMPTY, us.store_id)
        assert not await us.has_blob(digest_of(b"lost"))
        await push_manifest(eu, image(b"lost"))
        assert await us.has_blob(digest_of(b"lost"))


@on_uvloop
async def test_slow_confirmations_are_reported_over_several_responses(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Confirmation is slow on a bucket. Without partial responses, the caller would time out and make no progress."""
    monkeypatch.setattr("node.cluster.keeping.LATE_SECONDS", 0.5)
    async with two_regions(cluster) as (eu, _):
        contents = [b"%d of them" % number for number in range(30)]
        digests = await asyncio.gather(*map(eu.push, contents))
        remaining = {Digest.parse(digest): len(content) for digest, content in zip(digests, contents, strict=True)}
        confirm, answers = eu.blobs.confirm, 0

        def slow_confirm(digest: Digest, size_bytes: int) -> bool:
            time.sleep(0.1)
            return confirm(digest, size_bytes)

        monkeypatch.setattr(eu.blobs, "confirm", slow_confirm)
        while remaining:
            answer = await store_copies(eu, remaining, 0.1)
            remaining = {digest: size for digest, size in remaining.items() if str(digest) not in answer.stored}
            answers += 1
        assert answers > 1


@pytest.mark.slow
@on_uvloop
async def test_concurrent_pushes_all_reach_three_regions(cluster: InProcessCluster) -> None:
    async with three_regions(cluster, durable(3, deadline_seconds=28)) as (eu, us, ap):
        layers = [b"%02d" % number * 100_000 for number in range(20)]
        await push_blobs((eu, us, ap), EMPTY, *layers)
        images = [image(layer) for layer in layers]
        answers = await asyncio.gather(*(put_manifest(eu, each, f"v{at}") for at, each in enumerate(images)))
        assert {answer.status_code for answer in answers} == {201}
        for region in (us, ap):
            assert all([await region.has_blob(digest_of(layer)) for layer in layers])


async def test_standalone_node_rejects_push_that_requires_copies(data_dir: Path) -> None:
    async with in_process_node(data_dir) as node:
        await node.push_image("tools", "v1")
        await node.push_blob("team/app", b"layer")
        await node.push_blob("team/app", EMPTY)
        await node.proposer.propose(replace_policy(node.state_reader, durable()))
        response = await node.push_manifest("team/app", "v1", image(b"layer"))
        assert response.status_code == 503
        assert "this node is not in a cluster" in response.json()["errors"][0]["message"]
        await node.push_image("tools", "v2")
