"""Tests for the peer API's replication routes, with valid and invalid requests."""

from __future__ import annotations

import asyncio
import json
from typing import Any

import pytest

from chaos.harness.images import digest_of
from consensus.model.policy import ReplicationPolicy, ResidencyRule
from node.cluster.keeping import SENT_BATCH_PATH
from node.schemas.replication import MAX_BODY_BYTES, MAX_DIGESTS
from tests.support.gateway.cluster import InProcessCluster, first_region, two_regions
from tests.support.gateway.node import error_code
from tests.support.gateway.replication import form_cluster, peer_api_client, set_policy
from tests.support.http_server import on_uvloop
from tests.support.waiting import until

pytestmark = pytest.mark.e2e

STATUS = "/meridian/peer/v1/replication"
PRESENCE = "/meridian/peer/v1/blobs/presence"
FETCHES = "/meridian/peer/v1/fetches"
PLANS = "/meridian/peer/v1/plans"
PULL_STATS = "/meridian/peer/v1/pull-stats"
COPIES = "/meridian/peer/v1/keep"
UPLOAD_MIRRORS = "/meridian/peer/v1/upload-mirrors"
ABSENT = "sha256:" + "0" * 64


@on_uvloop
async def test_status_and_presence_are_reported_without_fetching(cluster: InProcessCluster) -> None:
    async with two_regions(cluster) as (eu, us), peer_api_client(us, cluster, cluster.endpoints["eu"].files) as client:
        remote = await eu.push(b"only in eu")
        await us.record_blob(b"only in eu", eu.store_id)
        local = await us.push(b"in us")
        status = (await client.post(STATUS, json={})).json()
        assert (status["member"], status["region"], status["state"]) == ("us", "us", "ok")
        assert status["replication"]["transfers"] == []
        response = await client.post(PRESENCE, json={"digests": [local, remote, ABSENT, local]})
        assert response.status_code == 200
        presence = response.json()
        assert (presence["member"], presence["store_id"], presence["present"]) == ("us", us.store_id, [local])
        assert (presence["has_report"], presence["in_flight"], presence["waiting"], presence["failures"]) == (
            True,
            [],
            [],
            [],
        )
        assert (await client.post(PRESENCE, json={"digests": []})).json()["present"] == []
        await asyncio.sleep(0.3)
        assert not await us.has_blob(remote)
        assert us.fetcher.status.transfers == 0


@on_uvloop
async def test_fetch_request_queues_only_blobs_known_to_log(cluster: InProcessCluster) -> None:
    async with two_regions(cluster) as (eu, us), peer_api_client(us, cluster, cluster.endpoints["eu"].files) as client:
        known = await eu.push(b"known in us")
        await us.record_blob(b"known in us", eu.store_id)
        unknown = await eu.push(b"not known in us")
        local = await us.push(b"there already")
        response = await client.post(FETCHES, json={"digests": [known, unknown, local, ABSENT]})
        assert response.status_code == 200
        assert response.json() == {"member": "us", "region": "us", "queued": 1, "present": 1, "unknown": 2, "denied": 0}
        await until(lambda: us.has_blob(known))
        assert not await us.has_blob(unknown)


MALFORMED_BODIES: list[tuple[str, Any]] = [
    ("empty", b""),
    ("not JSON", b"\x00\xff{"),
    ("not an object", b"[]"),
    ("missing field", b"{}"),
    ("wrong types", b'{"digests": [1, null, {}]}'),
    ("not a list", b'{"digests": "sha256:00"}'),
    ("invalid digest", json.dumps({"digests": ["sha256:zz"]}).encode()),
    ("upper case", json.dumps({"digests": ["sha256:" + "A" * 64]}).encode()),
    ("path traversal", json.dumps({"digests": ["../../identity"]}).encode()),
    ("NUL", json.dumps({"digests": ["sha256:" + "0" * 63 + "\x00"]}).encode()),
    ("lone surrogate", b'{"digests": ["\\ud800"]}'),
    ("digest too long", json.dumps({"digests": ["sha256:" + "0" * 5000]}).encode()),
    ("too many digests", json.dumps({"digests": ["x"] * (MAX_DIGESTS + 1)}).encode()),
    ("deeply nested", b'{"digests": ' + b"[" * 50_000 + b"]" * 50_000 + b"}"),
]


@on_uvloop
async def test_malformed_digest_lists_are_rejected(cluster: InProcessCluster) -> None:
    async with first_region(cluster, "us") as eu, peer_api_client(eu, cluster, cluster.endpoints["us"].files) as client:
        for path in (PRESENCE, FETCHES):
            for name, body in MALFORMED_BODIES:
                response = await client.post(path, content=body)
                assert response.status_code == 400, (path, name, response.text)
                assert error_code(response) in {"UNSUPPORTED", "DIGEST_INVALID"}
            huge = await client.post(path, content=b'{"digests": ["' + b"x" * MAX_BODY_BYTES)
            assert huge.status_code == 413, huge.text
            assert (await client.get(path)).status_code == 405
            assert (await client.delete(path)).status_code == 405
        assert (await client.post(FETCHES + "/")).status_code == 404
        assert (await client.post(PRESENCE + "/")).status_code == 405  # This matches the blob route, which has no POST.
        assert (await client.get(STATUS)).status_code == 405
        many = [digest_of(b"absent %d" % number) for number in range(MAX_DIGESTS)]
        response = await client.post(PRESENCE, json={"digests": many})
        assert (response.status_code, response.json()["present"]) == (200, [])


COPY_REQUEST = {"repository": "team/app", "blobs": [[ABSENT, 1]], "priority": "demand"}
ANNOUNCEMENT = {"member": "us", "store_id": "0" * 32, "repository": "team/app", "upload_id": "0f"}
INVALID_REQUESTS: dict[str, list[dict[str, Any]]] = {
    PLANS: [{"policy": []}, {"policy": {"rules": [{"repositories": ["*"], "regions": ["us\n"]}]}}],
    PULL_STATS: [{"repository": 1}, {"repository": "x" * 5000}],
    COPIES: [
        {**COPY_REQUEST, "blobs": [[ABSENT, -1]]},
        {**COPY_REQUEST, "blobs": [["../../identity", 1]]},
        {**COPY_REQUEST, "repository": "../app"},
        {**COPY_REQUEST, "repository": "team/app\n"},
        {**COPY_REQUEST, "wait_seconds": 1e9},
    ],
    UPLOAD_MIRRORS: [
        {**ANNOUNCEMENT, "store_id": "0" * 32 + "\n"},
        {**ANNOUNCEMENT, "upload_id": "0f\n"},
        {**ANNOUNCEMENT, "upload_id": "../identity"},
        {**ANNOUNCEMENT, "repository": "Team"},
        {**ANNOUNCEMENT, "blob": {"digest": ABSENT, "size_bytes": 1, "parts": "AAAA"}},
        {**ANNOUNCEMENT, "blob": {"digest": "sha256:zz", "size_bytes": 1, "parts": ""}},
    ],
}


@on_uvloop
async def test_requests_with_invalid_fields_are_rejected(cluster: InProcessCluster) -> None:
    async with first_region(cluster, "us") as eu, peer_api_client(eu, cluster, cluster.endpoints["us"].files) as client:
        for path, payloads in INVALID_REQUESTS.items():
            for body in (
                b"",
                b"[]",
                b"{}",
                b'{"a": ' + b"[" * 50_000,
                *(json.dumps(each).encode() for each in payloads),
            ):
                response = await client.post(path, content=body)
                assert response.status_code == 400, (path, body[:200], response.text)
            assert (await client.post(path, content=b'{"' + b"x" * MAX_BODY_BYTES)).status_code == 413


@on_uvloop
async def test_batch_stores_only_the_blobs_that_are_whole_intact_and_allowed(cluster: InProcessCluster) -> None:
    contents = {"team/app": b"allowed", "team/corrupt": b"intact", "secret/app": b"denied", "team/cut": b"cut off"}
    listing = [[digest_of(content), len(content), "", ["second_copy", name]] for name, content in contents.items()]
    body = json.dumps({"blobs": listing}).encode() + b"\n\1allowed\1INTACT\1denied\1cut"
    async with two_regions(cluster) as (eu, us), peer_api_client(us, cluster, cluster.endpoints["eu"].files) as client:
        await form_cluster(eu, us)
        denial = ResidencyRule(repositories=("secret/*",), denied_regions=("us",))
        await set_policy([us], ReplicationPolicy(residency=(denial,)))

        last_report = (await client.post(SENT_BATCH_PATH, content=body)).text.splitlines()[-1]
        assert json.loads(last_report)["stored"] == [digest_of(b"allowed")]
        assert [await us.has_blob(digest_of(content)) for content in contents.values()] == [True, False, False, False]
        for invalid in (b"", b"[]\n", b'{"blobs": [["sha256:zz", 1]]}\n\1x'):
            assert (await client.post(SENT_BATCH_PATH, content=invalid)).status_code == 400


@on_uvloop
@pytest.mark.parametrize("path", [STATUS, PRESENCE, FETCHES])
async def test_registry_port_serves_no_replication_routes(cluster: InProcessCluster, path: str) -> None:
    async with first_region(cluster, "us") as eu:
        assert (await eu.client.get(path)).status_code == 404
        assert (await eu.client.post(path, json={"digests": []})).status_code == 404
