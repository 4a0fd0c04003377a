"""Tests of the replication policy on two nodes: replication rules start fetches, and residency rules block them."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from dataclasses import replace

import httpx
import msgspec
import pytest

from chaos.harness.client import upload_path
from chaos.harness.images import digest_of
from chaos.harness.policy import replace_policy_request
from consensus.model.names import Digest
from consensus.model.policy import (
    MAX_PATTERNS,
    MAX_RULES,
    DurabilityRule,
    ReplicationPolicy,
    ReplicationRule,
    ResidencyRule,
)
from consensus.state.commands.blobs import BlobDescriptor
from consensus.system import clock
from node import pace
from node.metadata.consistency import LinearizableReader
from node.replicator import policy as policy_controller
from node.replicator import repair
from tests.support.content import MIB, noise
from tests.support.gateway.cluster import REPOSITORY, InProcessCluster, two_regions
from tests.support.gateway.fake_peer import RangeRequest, fake_peer
from tests.support.gateway.node import error_code, image
from tests.support.gateway.replication import (
    EMPTY,
    REPLICATION_PATH,
    explain_blob,
    form_cluster,
    management_client,
    push_manifest,
    set_policy,
)
from tests.support.http_server import on_uvloop
from tests.support.registries import Unconfirmed
from tests.support.replication.fetching import until_idle
from tests.support.waiting import until

pytestmark = pytest.mark.e2e

DENY_US = ReplicationPolicy(residency=(ResidencyRule(repositories=("team/*",), denied_regions=("us",)),))
ALLOWED_REPOSITORY = "tools"


@on_uvloop
async def test_rule_replicates_matching_images_without_pull(cluster: InProcessCluster) -> None:
    async with two_regions(cluster) as (eu, us):
        layers = [b"pushed before the policy", b"and after", b"without a tag"]
        digests = [await eu.push(layer) for layer in layers]
        for layer in (*layers, EMPTY):
            await us.record_blob(layer, eu.store_id)
        await eu.push(EMPTY)
        await push_manifest(us, image(digests[0]), "v1")
        await set_policy(
            [us],
            ReplicationPolicy(
                rules=(ReplicationRule(name="v", repositories=("team/*",), tags=("v*",), regions=("us",)),)
            ),
        )
        assert await us.wait_for_blob(digests[0])
        await push_manifest(us, image(digests[2]), "main")
        await push_manifest(us, image(digests[1]), "v2")
        assert await us.wait_for_blob(digests[1])
        assert not await us.has_blob(digests[2])
        backlog = (await us.services.this_member.status()).replication
        assert backlog
        assert backlog.backlog
        assert (backlog.backlog.blobs, backlog.totals.misses) == (0, 0)


@on_uvloop
async def test_lost_blobs_are_fetched_again(cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(repair, "STARTUP_DELAY_SECONDS", 0.0)
    monkeypatch.setattr(repair, "SCAN_SECONDS", 0.1)
    monkeypatch.setattr(pace, "REPAIR_SCAN", pace.Pace(0.5))
    monkeypatch.setattr(pace, "PLACEMENT_STEP", pace.Pace(1))
    monkeypatch.setattr(policy_controller, "TICK_SECONDS", 0.1)
    monkeypatch.setattr(policy_controller, "FULL_SCAN_SECONDS", 0.5)
    monkeypatch.setattr(policy_controller, "POLICY_CHANGE_RESCAN_SECONDS", 0.5)
    async with two_regions(cluster) as (eu, us):
        pushed_here, wanted_here = await us.push(b"pushed here"), await eu.push(b"wanted here")
        await eu.push(b"pushed here")
        for content in (b"pushed here", b"wanted here", EMPTY):
            await us.record_blob(content, eu.store_id)
        await eu.push(EMPTY)
        await push_manifest(us, image(wanted_here), "v1")
        await set_policy(
            [us], ReplicationPolicy(rules=(ReplicationRule(name="all", repositories=("**",), regions=("us",)),))
        )
        # Repair restores the first blob, and the next policy scan restores the second.
        for digest in (pushed_here, wanted_here) * 2:
            assert await us.wait_for_blob(digest)
            await us.blobs.delete(Digest.parse(digest))
            assert await us.wait_for_blob(digest)


@on_uvloop
async def test_denied_region_rejects_pulls_pushes_and_proxied_uploads(cluster: InProcessCluster) -> None:
    async with two_regions(cluster) as (eu, us):
        digest = await eu.push(b"elsewhere")
        await us.record_blob(b"elsewhere", eu.store_id)
        here = await us.push(b"it was here before")
        at_eu = upload_path(await eu.client.post(f"/v2/{REPOSITORY}/blobs/uploads/"))
        at_us = upload_path(await us.client.post(f"/v2/{REPOSITORY}/blobs/uploads/"))
        await set_policy([us], DENY_US)
        for blob in (digest, here):
            for method in ("GET", "HEAD"):
                answer = await us.client.request(method, f"/v2/{REPOSITORY}/blobs/{blob}")
                assert answer.status_code == 403
        rejected = [
            await us.client.get(f"/v2/{REPOSITORY}/blobs/{digest}"),
            await us.client.post(f"/v2/{REPOSITORY}/blobs/uploads/"),
            await us.client.post(f"/v2/{REPOSITORY}/blobs/uploads/?digest={digest}", content=b"elsewhere"),
            await us.client.patch(at_us, content=b"more"),
            await us.client.put(at_us, params={"digest": digest}, content=b"elsewhere"),
            await us.client.patch(at_eu, content=b"through us"),
            await us.client.put(at_eu, params={"digest": digest}, content=b"elsewhere"),
        ]
        assert [(answer.status_code, error_code(answer)) for answer in rejected] == [(403, "DENIED")] * len(rejected)
        message = "a residency rule does not allow team/app in region us (ResidencyRule rule-000). Use another region."
        assert rejected[0].json()["errors"][0]["message"] == message
        assert (await eu.client.get(at_eu)).headers["range"] == "0-0"  # No data was proxied through us.
        assert (await us.client.delete(at_us)).status_code == 204
        assert not await us.has_blob(digest)
        assert "peer_blob" not in [record.route for record in eu.peer_recorder.finished]
        assert (await us.client.get(f"/v2/{REPOSITORY}/tags/list")).status_code == 200
        await us.push(b"allowed", ALLOWED_REPOSITORY)
        await set_policy([us], ReplicationPolicy())
        assert (await us.client.get(f"/v2/{REPOSITORY}/blobs/{digest}")).content == b"elsewhere"


@on_uvloop
async def test_source_enforces_residency_rule_unknown_to_requester(cluster: InProcessCluster) -> None:
    async with two_regions(cluster) as (eu, us):
        digest = await eu.push(b"denied later")
        await us.record_blob(b"denied later", eu.store_id)
        await set_policy([eu], DENY_US)
        answer = await us.client.get(f"/v2/{REPOSITORY}/blobs/{digest}")
        assert (answer.status_code, error_code(answer)) == (503, "UNAVAILABLE")
        assert "a residency rule does not allow the blob" in answer.json()["errors"][0]["detail"]["reason"]
        assert not await us.has_blob(digest)
        assert us.fetcher.report(0, ()).totals.received_bytes == 0
        await eu.push(b"denied later", ALLOWED_REPOSITORY)  # This repository is allowed in us, and so are its blobs.
        assert (await us.client.get(f"/v2/{REPOSITORY}/blobs/{digest}")).content == b"denied later"


@on_uvloop
async def test_upload_is_not_proxied_to_denied_region_with_stale_policy(cluster: InProcessCluster) -> None:
    async with two_regions(cluster) as (eu, us):
        location = upload_path(await us.client.post(f"/v2/{REPOSITORY}/blobs/uploads/"))
        await set_policy([eu], DENY_US)
        for method in ("PATCH", "PUT"):
            answer = await eu.client.request(method, location, params={"digest": digest_of(b"x")}, content=b"x")
            assert (answer.status_code, error_code(answer)) == (403, "DENIED")
        assert (await eu.client.get(location)).headers["range"] == "0-0"
        await set_policy([eu], ReplicationPolicy())
        assert (await eu.client.patch(location, content=b"more")).status_code == 202


@on_uvloop
async def test_fetch_request_skips_denied_blobs(cluster: InProcessCluster) -> None:
    async with two_regions(cluster) as (eu, us):
        denied, allowed = await eu.push(b"denied in us"), await eu.push(b"free to go", ALLOWED_REPOSITORY)
        await us.record_blob(b"denied in us", eu.store_id)
        await us.record_blob_fact(
            BlobDescriptor(Digest.parse(allowed), len(b"free to go")), eu.store_id, repository=ALLOWED_REPOSITORY
        )
        await set_policy([us], DENY_US)
        found = await us.services.this_member.request_fetch([Digest.parse(allowed), Digest.parse(denied)])
        assert (found.queued, found.present, found.unknown, found.denied) == (1, 0, 0, 1)
        assert await us.wait_for_blob(allowed)
        assert not await us.has_blob(denied)


@on_uvloop
async def test_new_residency_rule_rejects_push_in_progress(cluster: InProcessCluster) -> None:
    async with two_regions(cluster) as (_, us):
        for method in ("PUT", "POST"):
            content = f"pushed by {method} while the rule was added".encode()
            digest, url = digest_of(content), f"/v2/{REPOSITORY}/blobs/uploads/"
            if method == "PUT":
                url = upload_path(await us.client.post(url))

            async def body(content: bytes = content) -> AsyncIterator[bytes]:
                yield content[:10]
                await set_policy([us], DENY_US)
                yield content[10:]

            headers = {"content-length": str(len(content))}
            answer = await us.client.request(method, url, params={"digest": digest}, content=body(), headers=headers)
            assert (answer.status_code, error_code(answer)) == (403, "DENIED")
            assert not await us.has_blob(digest)
            assert not await us.services.this_member.lookup_blobs([Digest.parse(digest)])
            await set_policy([us], ReplicationPolicy())


@pytest.mark.parametrize(("region", "status"), [("eu", 202), ("us", 503)])
@on_uvloop
async def test_partitioned_node_proxies_uploads_only_within_its_region(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch, region: str, status: int
) -> None:
    """Any node of the upload's region accepts the data. Another region does not, because a new rule may deny it."""
    cluster.regions["us"] = region
    async with two_regions(cluster) as (eu, us):
        location = upload_path(await eu.client.post(f"/v2/{REPOSITORY}/blobs/uploads/"))
        monkeypatch.setattr(
            us.registry, "checks", replace(us.registry.checks, confirm=LinearizableReader(Unconfirmed()))
        )
        assert (await us.client.patch(location, content=b"more")).status_code == status


@on_uvloop
async def test_queued_fetch_is_denied_even_if_source_has_stale_policy(cluster: InProcessCluster) -> None:
    async with two_regions(cluster) as (eu, us):
        denied, allowed = await eu.push(b"denied by now"), await eu.push(b"free to go", ALLOWED_REPOSITORY)
        await us.record_blob(b"denied by now", eu.store_id)
        await us.record_blob_fact(
            BlobDescriptor(Digest.parse(allowed), len(b"free to go")), eu.store_id, repository=ALLOWED_REPOSITORY
        )
        requests = await us.services.this_member.blob_requests([Digest.parse(denied), Digest.parse(allowed)])
        await set_policy([us], DENY_US)
        us.fetcher.enqueue([*requests.values()])
        await until_idle(us.fetcher)
        assert (await us.has_blob(denied), await us.has_blob(allowed)) == (False, True)
        async with management_client(us) as client:
            reason = "a residency rule denies the blob in this region"
            assert (await explain_blob(client, denied))["us"]["reason"] == reason


@on_uvloop
@pytest.mark.usefixtures("fetch_whole_pieces")
async def test_new_residency_rule_aborts_readers_without_logging_errors(
    cluster: InProcessCluster, caplog: pytest.LogCaptureFixture
) -> None:
    content, finished = noise(3 * MIB, "in flight"), asyncio.Event()

    async def withhold_last_byte(request: RangeRequest) -> None:
        await request.send_partial(content, MIB)
        await request.resume.wait()
        await request.send_body(content[request.sent_until : request.stop - 1])
        await finished.wait()

    async with fake_peer(cluster, "ap", withhold_last_byte) as ap, two_regions(cluster) as (_, us):
        url = f"/v2/{REPOSITORY}/blobs/{await us.record_blob(content, ap.store)}"
        async with us.client.stream("GET", url) as response:
            received = response.aiter_raw()
            assert await anext(received)
            waiting = asyncio.create_task(us.client.get(url, headers={"range": "bytes=-1"}))
            await until(lambda: us.fetcher.status.subscriptions == 2)
            await set_policy([us], DENY_US)
            ap.resume.set()
            with pytest.raises(httpx.RemoteProtocolError):
                [_ async for _ in received]
        rejected = await waiting
        finished.set()
        assert (rejected.status_code, error_code(rejected)) == (403, "DENIED")
        assert {record.message for record in caplog.records if record.levelno >= logging.ERROR} == set()


@on_uvloop
async def test_apply_returns_deleted_rules_in_full_and_records_only_real_changes(cluster: InProcessCluster) -> None:
    patterns = tuple(f"{'x' * 240}/{number}" for number in range(32))
    rules = tuple(ReplicationRule(name=str(number), repositories=patterns, regions=("us",)) for number in range(3))
    request = replace_policy_request(ReplicationPolicy(rules=rules))
    async with two_regions(cluster) as (eu, _), management_client(eu) as client:

        async def version_and_events() -> tuple[int, list[str]]:
            events = (await client.get("/api/v1/events")).json()["items"]
            return (await client.get(f"{REPLICATION_PATH}/policy")).json()["version"], [each["type"] for each in events]

        first = (await client.post("/api/v1/apply", json=request)).json()["changes"][0]["after"]["version"]
        assert (await client.post("/api/v1/apply", json=request)).status_code == 200
        stale = {"resources": [{**request["resources"][0], "version": first - 1}]}
        assert (await client.post("/api/v1/apply", json=request | stale)).status_code == 409
        assert await version_and_events() == (first, ["resource.applied"] * 3)
        changes = (await client.post("/api/v1/apply", json=replace_policy_request({}))).json()["changes"]
        assert [(each["action"], each["before"]["version"], each["before"]["spec"]) for each in changes] == [
            ("deleted", first, document["spec"]) for document in request["resources"]
        ]
        version, events = await version_and_events()
        assert (version > first, events[3:]) == (True, ["resource.deleted"] * 3)


@on_uvloop
async def test_plan_reports_unsatisfiable_rules_and_unknown_regions(cluster: InProcessCluster) -> None:
    policy = {
        "rules": [{"name": "all", "repositories": ["**"], "regions": ["eu", "us", "uss"], "min_regions": 3}],
        "residency": [{"repositories": ["hr/*"], "denied_regions": ["us"]}],
        "durability": [
            {"repositories": ["prod/*"], "copies": 2, "wait_on_push": True},
            {"repositories": ["**"], "copies": 2, "wait_on_push": True},
        ],
    }
    async with two_regions(cluster) as (eu, us), management_client(eu) as client:
        await form_cluster(eu, us)
        found = (await client.post(f"{REPLICATION_PATH}/policy/plan", json={"policy": policy})).json()
        assert (found["unknown_regions"], found["unsatisfiable_rules"]) == (["uss"], ["all"])
        assert found["unsatisfiable_durability"] == [{"repositories": ["hr/*"], "copies": 2, "wait_on_push": True}]


@pytest.mark.slow
@on_uvloop
async def test_policy_with_most_rules_and_patterns_can_be_applied_and_read(cluster: InProcessCluster) -> None:
    def patterns(kind: str, number: int) -> tuple[str, ...]:
        return ("**" if kind != "f" else "f", *(f"{kind}{number}/*{each}" for each in range(1, MAX_PATTERNS)))

    policy = ReplicationPolicy(
        rules=tuple(
            ReplicationRule(name=f"{at:03}", repositories=patterns("r", at), regions=("us",)) for at in range(MAX_RULES)
        ),
        residency=tuple(
            ResidencyRule(repositories=patterns("f", at), denied_regions=("ap",)) for at in range(MAX_RULES)
        ),
        durability=tuple(
            DurabilityRule(repositories=patterns("d", at), copies=2, wait_on_push=True) for at in range(MAX_RULES)
        ),
    )
    async with two_regions(cluster) as (eu, _), management_client(eu) as client:
        answer = await client.post("/api/v1/apply", json=replace_policy_request(policy))
        assert answer.status_code == 200, answer.text
        found = (await client.get(f"{REPLICATION_PATH}/policy")).json()
        assert (msgspec.convert(found["policy"], ReplicationPolicy), found["unsatisfiable_rules"]) == (policy, [])


@on_uvloop
async def test_unlinked_blob_is_not_reported_as_denied(cluster: InProcessCluster) -> None:
    async with two_regions(cluster) as (eu, _):
        digest = await eu.push(b"left its repository")
        await set_policy([eu], DENY_US)
        async with management_client(eu) as client:
            assert "a residency rule" in (await explain_blob(client, digest))["us"]["reason"]
            assert (await eu.client.delete(f"/v2/{REPOSITORY}/blobs/{digest}")).status_code == 202
            assert "a residency rule" not in (await explain_blob(client, digest))["us"]["reason"]


@pytest.mark.parametrize("cause", ["pre-warming", "pull", "new rule"])
@on_uvloop
async def test_age_of_an_older_image_is_not_lag(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch, cause: str
) -> None:
    wall_ms = clock.wall_ms
    monkeypatch.setattr(clock, "wall_ms", lambda: wall_ms() - 3_600_000)
    async with two_regions(cluster) as (eu, us):
        digest = await eu.push(EMPTY)
        await us.record_blob(EMPTY, eu.store_id)
        await push_manifest(us, image(), "v1")
        monkeypatch.setattr(clock, "wall_ms", wall_ms)

        if cause == "pre-warming":
            await us.services.this_member.request_fetch([Digest.parse(digest)])
        elif cause == "pull":
            await us.client.get(f"/v2/{REPOSITORY}/blobs/{digest}")
        else:
            rule = ReplicationRule(name="all", repositories=("**",), regions=("us",))
            await set_policy([us], ReplicationPolicy(rules=(rule,)))
        assert await us.wait_for_blob(digest)
        await until_idle(us.fetcher)

        report = (await us.services.this_member.status()).replication
        assert report
        assert report.lag.p99_seconds is not None
        assert report.lag.p99_seconds < 600


@on_uvloop
async def test_blob_that_a_rule_has_replicated_is_no_single_copy(cluster: InProcessCluster) -> None:
    """The log records only the push, as it does under a DurabilityRule with one copy."""
    async with two_regions(cluster) as (eu, us), management_client(eu) as at_eu, management_client(us) as at_us:
        await form_cluster(eu, us)
        for content in (EMPTY, b"only in eu"):
            await eu.push(content)
            await us.record_blob(content, eu.store_id)
        await push_manifest(us, image(), "v1")
        rule = ReplicationRule(name="all", repositories=("**",), regions=("us",))
        await set_policy([us], ReplicationPolicy(rules=(rule,)))
        assert await us.wait_for_blob(digest_of(EMPTY))

        async with asyncio.timeout(20):
            for client in (at_eu, at_us):
                single_bytes = None
                while single_bytes != len(b"only in eu"):
                    await asyncio.sleep(0.05)
                    single_bytes = (await client.get("/api/v1/cluster/blobs")).json()["single_copy_bytes"]
