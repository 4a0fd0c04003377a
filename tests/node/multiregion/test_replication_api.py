"""Tests of the management API's replication operations, with members that are healthy, slow, faulty or unreachable."""

from __future__ import annotations

import asyncio
import json
import time
from dataclasses import replace
from typing import Any

import msgspec
import pytest

from chaos.harness.images import IMAGE_INDEX, digest_of
from consensus.model.names import Digest, StoreId
from node.api.management.app import MAX_BODY_BYTES
from node.http.request import Receive, Scope, Send
from node.metadata.consistency import LinearizableReader
from node.replicator.rpc import ReplicatorClient
from node.schemas.replication import BlobPresence
from replication.reports import ReplicatorReport
from tests.support.content import MIB, typed_digest
from tests.support.gateway.cluster import REPOSITORY, ClusterNode, InProcessCluster, first_region, two_regions
from tests.support.gateway.fake_peer import FakePeer, RangeRequest, fake_peer
from tests.support.gateway.node import image, index
from tests.support.gateway.replication import (
    EMPTY,
    REPLICATION_PATH,
    explain_blob,
    form_cluster,
    management_client,
    push_manifest,
)
from tests.support.http_server import on_uvloop
from tests.support.registries import Unconfirmed
from tests.support.waiting import until


async def push_image(node: ClusterNode, tag: str, *layers: bytes) -> str:
    """Push an image and its blobs to this node only, and return the manifest's digest."""
    for blob in (EMPTY, *layers):
        await node.push(blob)
    return await push_manifest(node, image(*layers), tag)


@on_uvloop
@pytest.mark.usefixtures("fetch_whole_pieces")
async def test_status_reports_transfer_in_progress(cluster: InProcessCluster) -> None:
    content = bytes(range(256)) * (3 * 4096)

    async def pause_after_first_mib(request: RangeRequest) -> None:
        await request.send_partial(content, MIB)
        await request.resume.wait()
        await request.send_rest(content)

    async with (
        fake_peer(cluster, "ap", pause_after_first_mib) as ap,
        two_regions(cluster) as (eu, us),
        management_client(us) as client,
        management_client(eu) as from_eu,
    ):
        started_at = time.time()
        digest = await us.record_blob(content, ap.store)
        await eu.record_blob(content, ap.store)
        pull = asyncio.create_task(us.client.get(f"/v2/{REPOSITORY}/blobs/{digest}"))
        transfers: list[dict[str, Any]] = []
        while not (transfers and transfers[0]["received_bytes"] == transfers[0]["verified_bytes"] == MIB):
            await asyncio.sleep(0.02)
            status = (await client.get(REPLICATION_PATH)).json()
            transfers = status["replication"]["transfers"]
        (transfer,) = transfers
        assert (transfer["digest"], transfer["size_bytes"], transfer["readers"]) == (digest, len(content), 1)
        assert transfer["bytes_per_second"] > 0
        assert 0 < transfer["seconds"] < time.time() - started_at
        assert [(source["store"], source["member"]) for source in transfer["sources"]] == [(ap.store, "ap")]
        assert status["replication"]["totals"]["misses"] == 1
        assert status["replication"]["totals"]["received_bytes"] == MIB
        found = await explain_blob(from_eu, digest)
        assert (found["us"]["state"], found["us"]["received_bytes"]) == ("in_flight", MIB)
        assert found["us"]["reason"].startswith(f"fetching: {MIB} of {len(content)} bytes, ")
        assert found["us"]["reason"].endswith(", from ap")
        by_member = {
            each["member"]: each for each in (await from_eu.get(f"{REPLICATION_PATH}/regions")).json()["members"]
        }
        assert [each["digest"] for each in by_member["us"]["replication"]["transfers"]] == [digest]
        assert by_member["ap"]["state"] == "unreachable"  # The fake peer serves only blobs.
        ap.resume.set()
        assert (await pull).content == content
        await until(lambda: not us.fetcher.status.transfers)  # The client gets the bytes before they are committed.
        totals = (await client.get(REPLICATION_PATH)).json()["replication"]
        assert not totals["transfers"]
        assert (totals["totals"]["stored"], totals["lag"]["count"]) == (1, 1)
        assert 0 < totals["lag"]["p99_seconds"] < time.time() - started_at + 1


@on_uvloop
async def test_blob_report_explains_state_at_each_member(cluster: InProcessCluster) -> None:
    async with two_regions(cluster) as (eu, us), management_client(eu) as client:
        started_at = time.time()
        digest = await eu.push(b"why")
        await us.record_blob(b"why", eu.store_id)
        manifest = await push_image(eu, "v1", b"why")
        answer = (await client.get(f"{REPLICATION_PATH}/blobs/{digest}")).json()
        assert (answer["digest"], answer["size_bytes"], answer["lost_stores"]) == (digest, 3, [])
        assert (answer["repositories"], answer["manifests"]) == (
            [REPOSITORY],
            [{"repository": REPOSITORY, "digest": manifest}],
        )
        assert started_at - 1 < answer["pushed_ms"] / 1000 < time.time() + 1
        found = await explain_blob(client, digest)
        assert (found["eu"]["state"], found["eu"]["recorded"], found["eu"]["received_bytes"]) == ("present", True, 3)
        assert (found["us"]["state"], found["us"]["recorded"]) == ("missing", False)
        assert found["us"]["reason"] == "to be fetched on the first pull; present on eu"
        # Lose the blob. The log still lists eu as a location, so us tries to fetch it and reports the failure.
        await eu.blobs.delete(Digest.parse(digest))
        assert (await us.client.get(f"/v2/{REPOSITORY}/blobs/{digest}")).status_code == 503
        found = await explain_blob(client, digest)
        assert found["eu"]["reason"].startswith(
            "the log lists this member as a location, but the blob is not in its store; no"
        )
        assert found["us"]["failure"]["cause"] == "BlobLost"
        assert "fetch failed once, most recently at " in found["us"]["reason"]
        assert found["us"]["reason"].endswith(
            "no member has the blob: its data is lost, or is on a disk that no member uses"
        )
        unknown = await client.get(f"{REPLICATION_PATH}/blobs/sha256:{'0' * 64}")
        assert (unknown.status_code, unknown.json()["errors"][0]["code"]) == (404, "UNKNOWN")


@on_uvloop
async def test_unreachable_members_are_reported_with_reason(cluster: InProcessCluster) -> None:
    cluster.add("ap").listener.close()
    async with two_regions(cluster) as (eu, us), management_client(us) as client:
        await form_cluster(eu, us, ap="voter")
        digest = await eu.push(b"unreachable")
        await us.record_blob(b"unreachable", eu.store_id)
        assert (await explain_blob(client, digest))["eu"]["state"] == "present"
        await eu.stop_peer_api()
        found = await explain_blob(client, digest)
        assert (found["eu"]["state"], found["eu"]["region"], found["eu"]["recorded"]) == ("unreachable", "eu", True)
        assert found["ap"]["state"] == "unreachable"
        assert "of the locations in the log, eu is unreachable (" in found["us"]["reason"]
        members = (await client.get(f"{REPLICATION_PATH}/regions")).json()["members"]
        assert [(each["member"], each["region"], each["state"]) for each in members] == [
            ("us", "us", "ok"),
            ("ap", "ap", "unreachable"),
            ("eu", "eu", "unreachable"),
        ]
        assert all(each["reason"] for each in members[1:])


async def set_response(member: FakePeer, status: int, body: bytes) -> None:
    async def answer(scope: Scope, receive: Receive, send: Send) -> None:
        headers = [(b"content-length", b"%d" % len(body))]
        await send({"type": "http.response.start", "status": status, "headers": headers})
        await send({"type": "http.response.body", "body": body})

    member.default_handler = answer


@on_uvloop
async def test_member_with_invalid_response_is_reported_unreachable(cluster: InProcessCluster) -> None:
    wrong_member = BlobPresence(
        member="eu", region="x", store_id="x", present=(), in_flight=(), waiting=(), failures=(), has_report=True
    )
    async with fake_peer(cluster, "ap") as ap, two_regions(cluster) as (eu, _), management_client(eu) as client:
        digest = await eu.push(b"nonsense")
        for status, body, reason in (
            (200, b"\xff", "invalid response"),
            (200, b'{"member": 1}', "invalid response"),
            (200, msgspec.json.encode(wrong_member), "identified itself as eu"),
            (200, b"x" * 300_000, "larger than"),
            (404, b"", "status 404"),
            (500, b"oops", "status 500"),
        ):
            await set_response(ap, status, body)
            found = await explain_blob(client, digest)
            assert (found["eu"]["state"], found["ap"]["state"]) == ("present", "unreachable")
            assert reason in found["ap"]["reason"], found["ap"]


@on_uvloop
async def test_status_request_times_out_on_unresponsive_member(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.cluster.client.RESPONSE_SECONDS", 2.0)

    async def hang(scope: Scope, receive: Receive, send: Send) -> None:
        await asyncio.sleep(600)

    async with fake_peer(cluster, "ap") as ap, two_regions(cluster) as (eu, _), management_client(eu) as client:
        ap.default_handler = hang
        members = (await client.get(f"{REPLICATION_PATH}/regions")).json()["members"]
        assert {each["member"]: each["state"] for each in members} == {"eu": "ok", "us": "ok", "ap": "unreachable"}


@on_uvloop
async def test_image_report_shows_progress_and_post_fetches_missing_blobs(cluster: InProcessCluster) -> None:
    async with two_regions(cluster) as (eu, us), management_client(eu) as client:
        amd, arm = await push_image(eu, "amd", b"amd layer"), await push_image(eu, "arm", b"arm layer")
        top = await push_manifest(eu, index(amd, arm), "v1", IMAGE_INDEX)
        for blob in (EMPTY, b"amd layer", b"arm layer"):
            await us.record_blob(blob, eu.store_id)
        await us.push(b"arm layer")
        url = f"{REPLICATION_PATH}/images/{REPOSITORY}/manifests"
        answer = (await client.get(f"{url}/v1")).json()
        assert (answer["digest"], answer["blobs"], answer["size_bytes"]) == (top, 3, 20)
        at_eu, at_us = answer["members"]
        assert (at_eu["state"], at_eu["present_blobs"], at_eu["present_bytes"], at_eu["missing"]) == (
            "complete",
            3,
            20,
            [],
        )
        assert (at_us["state"], at_us["present_blobs"], at_us["present_bytes"]) == ("incomplete", 1, 9)
        assert {each["digest"] for each in at_us["missing"]} == {digest_of(EMPTY), digest_of(b"amd layer")}
        assert (await client.get(f"{url}/{top}")).json() == answer
        assert (await client.get(f"{url}/{arm}")).json()["blobs"] == 2
        fetch_response = await client.post(f"{url}/v1", json={"members": ["us"]})
        assert (fetch_response.status_code, fetch_response.json()["members"]) == (
            202,
            [
                {
                    "member": "us",
                    "region": "us",
                    "state": "ok",
                    "queued": 2,
                    "present": 1,
                    "unknown": 0,
                    "denied": 0,
                    "reason": "",
                }
            ],
        )
        await until(lambda: us.has_blob(digest_of(EMPTY)))
        await until(lambda: us.has_blob(digest_of(b"amd layer")))
        assert {each["state"] for each in (await client.get(f"{url}/v1")).json()["members"]} == {"complete"}
        all_members = (await client.post(f"{url}/v1", json={})).json()["members"]
        assert [(each["member"], each["queued"], each["present"]) for each in all_members] == [
            ("eu", 0, 3),
            ("us", 0, 3),
        ]
        await us.stop_peer_api()
        unreachable = (await client.post(f"{url}/v1", json={"members": ["us"]})).json()["members"]
        assert (unreachable[0]["state"], bool(unreachable[0]["reason"])) == ("unreachable", True)


@on_uvloop
async def test_presence_query_is_split_into_batches(cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.cluster.client.MAX_DIGESTS", 2)
    async with two_regions(cluster) as (eu, us), management_client(eu) as client:
        layers = [b"part %d" % number for number in range(5)]
        await push_image(eu, "v1", *layers)
        for layer in layers[:4]:
            await us.push(layer)
        await us.record_blob(layers[4], StoreId("9" * 32))  # No member has this store.
        await eu.blobs.delete(typed_digest(layers[4]))  # The pull would otherwise find this copy.
        assert (await us.client.get(f"/v2/{REPOSITORY}/blobs/{digest_of(layers[4])}")).status_code == 503
        await eu.push(layers[4])
        original_report, reports = ReplicatorClient.report, 0

        async def report(self: ReplicatorClient) -> ReplicatorReport | None:
            nonlocal reports
            reports += 1
            return await original_report(self)

        monkeypatch.setattr(ReplicatorClient, "report", report)
        members = (await client.get(f"{REPLICATION_PATH}/images/{REPOSITORY}/manifests/v1")).json()["members"]
        assert [each["present_blobs"] for each in members] == [6, 4 + await us.has_blob(digest_of(EMPTY))]
        assert reports == 2  # One per member, not one per batch.
        reasons = {each["digest"]: each["reason"] for each in members[1]["missing"]}
        assert "fetch failed once" in reasons[digest_of(layers[4])]


@pytest.mark.e2e
@on_uvloop
async def test_lost_blobs_do_not_block_other_requested_fetches(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.cluster.this_member.MAX_PREFETCH_QUEUE", 4)
    async with two_regions(cluster) as (eu, us):
        lost = [await us.record_blob(b"lost %d" % number, StoreId("9" * 32)) for number in range(4)]
        available = [await eu.push(b"there %d" % number) for number in range(8)]
        for number in range(8):
            await us.record_blob(b"there %d" % number, eu.store_id)
        digests = [Digest.parse(digest) for digest in (*lost, *available)]
        while len((await us.services.this_member.presence(digests)).present) < 8:
            assert (await us.services.this_member.request_fetch(digests)).queued == 4
            await asyncio.sleep(0.05)


INVALID_PATHS = (
    f"{REPLICATION_PATH}/blobs/x",
    f"{REPLICATION_PATH}/blobs/sha256:{'A' * 64}",
    f"{REPLICATION_PATH}/blobs/sha256:{'0' * 65}",
    f"{REPLICATION_PATH}/blobs/md5:{'0' * 32}",
    f"{REPLICATION_PATH}/blobs/%00",
    f"{REPLICATION_PATH}/blobs/%ff%fe",
    f"{REPLICATION_PATH}/images/No/manifests/v1",
    f"{REPLICATION_PATH}/images/{'a' * 300}/manifests/v1",
    f"{REPLICATION_PATH}/images/team/app/manifests/sha256:1",
    f"{REPLICATION_PATH}/images/team/app/manifests/-x",
    f"{REPLICATION_PATH}/images/team/app/manifests/{'t' * 129}",
    f"{REPLICATION_PATH}/images/..%2f..%2fetc/manifests/v1",
    f"{REPLICATION_PATH}/images/team/app/manifests/%F0%9F%98%80",
)


@on_uvloop
async def test_invalid_requests_are_rejected(cluster: InProcessCluster) -> None:
    async with first_region(cluster, "us") as eu, management_client(eu) as client:
        await push_image(eu, "v1", b"x")
        for path in INVALID_PATHS:
            answer = await client.get(path)
            assert answer.status_code == 400, (path, answer.text)
            assert answer.json()["errors"][0]["code"] == "INVALID"
        image_url = f"{REPLICATION_PATH}/images/{REPOSITORY}/manifests/v1"
        as_json = {"content-type": "application/json"}
        for body in (b"", b"\xff", b"[]", b'{"members": "us"}', b'{"members": [1]}', b"[" * 50_000):
            answer = await client.post(image_url, content=body, headers=as_json)
            assert (answer.status_code, answer.json()["errors"][0]["code"]) == (400, "INVALID"), body[:20]
        names = json.dumps({"members": ["x" * 63] * 65}).encode()
        assert (await client.post(image_url, content=names, headers=as_json)).status_code == 400
        unknown_member = await client.post(image_url, json={"members": ["zz"]})
        assert (unknown_member.status_code, "zz" in unknown_member.json()["errors"][0]["message"]) == (400, True)
        assert (await client.post(image_url, content=b"{}")).status_code == 415
        huge = await client.post(image_url, content=b" " * (MAX_BODY_BYTES + 1), headers=as_json)
        assert huge.status_code == 413
        for path in (
            f"{REPLICATION_PATH}/images/{REPOSITORY}/manifests/nope",
            f"{REPLICATION_PATH}/images/no/such/manifests/v1",
        ):
            assert (await client.get(path)).status_code == 404
            assert (await client.post(path, json={})).status_code == 404
        assert (await client.delete(image_url)).status_code == 405
        assert (await client.post(REPLICATION_PATH)).status_code == 405


@on_uvloop
async def test_image_with_too_many_blobs_is_rejected(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.features.placement.replication.status.MAX_IMAGE_BLOBS", 2)
    async with first_region(cluster) as eu, management_client(eu) as client:
        await push_image(eu, "v1", b"1", b"2")
        answer = await client.get(f"{REPLICATION_PATH}/images/{REPOSITORY}/manifests/v1")
        assert (answer.status_code, answer.json()["errors"][0]["code"]) == (413, "TOO_LARGE")


@on_uvloop
async def test_tag_lookup_returns_503_if_state_is_unconfirmed(cluster: InProcessCluster) -> None:
    async with first_region(cluster) as eu:
        digest = await push_image(eu, "v1", b"x")
        eu.management = replace(eu.management, read=LinearizableReader(Unconfirmed()))
        async with management_client(eu) as client:
            url = f"{REPLICATION_PATH}/images/{REPOSITORY}/manifests"
            answer = await client.get(f"{url}/v1")
            assert (answer.status_code, answer.json()["errors"][0]["code"]) == (503, "UNAVAILABLE")
            assert (await client.get(f"{url}/{digest}")).status_code == 200
            assert (await client.get(f"{REPLICATION_PATH}/policy")).json()["confirmed"] is False
