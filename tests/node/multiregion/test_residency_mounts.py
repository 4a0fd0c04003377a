"""Tests that a layer cannot enter a region on the strength of a repository that a residency rule denies there."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import httpx
import pytest

from chaos.harness.images import IMAGE_INDEX, IMAGE_MANIFEST, descriptor_of, digest_of
from consensus.model.policy import ReplicationPolicy, ReplicationRule, ResidencyRule
from consensus.state.commands.base import Command, CommandResult
from consensus.state.commands.blobs import BlobDescriptor, MountBlob
from consensus.state.commands.intents import RecordFirstBlob
from tests.support.content import typed_digest
from tests.support.gateway.cluster import ClusterNode, InProcessCluster, two_regions
from tests.support.gateway.node import InProcessNode, image, in_process_node, index
from tests.support.gateway.policy import replace_policy
from tests.support.gateway.replication import EMPTY, REPLICATION_PATH, management_client, peer_routes, set_policy
from tests.support.http_server import on_uvloop
from tests.support.replication.fetching import until_idle

pytestmark = pytest.mark.e2e

SECRET = b"the payroll"
DIGEST = digest_of(SECRET)
POLICY = ReplicationPolicy(
    residency=(
        ResidencyRule(repositories=("hr/*", "both/*"), denied_regions=("us",)),
        ResidencyRule(repositories=("legal/*", "both/*"), denied_regions=("ap",)),
    ),
    rules=(ReplicationRule(name="all", repositories=("**",), regions=("us",)),),
)


async def mount(node: InProcessNode | ClusterNode, target: str, source: str, digest: str = DIGEST) -> httpx.Response:
    """Request a mount. An empty `source` omits the `from` parameter."""
    params = {"mount": digest, "from": source} if source else {"mount": digest}
    return await node.client.post(f"/v2/{target}/blobs/uploads/", params=params)


async def record(node: ClusterNode, origin: ClusterNode, content: bytes, repository: str) -> None:
    """Push a blob to `origin`, and record it in the state of `node`."""
    await origin.push(content, repository)
    fact = BlobDescriptor(typed_digest(content), len(content))
    await node.record_blob_fact(fact, origin.store_id, repository=repository)


async def put_manifest(node: ClusterNode, repository: str, content: bytes, media_type: str = IMAGE_MANIFEST) -> int:
    url = f"/v2/{repository}/manifests/v1"
    return (await node.client.put(url, content=content, headers={"content-type": media_type})).status_code


@asynccontextmanager
async def secret_in_eu(cluster: InProcessCluster) -> AsyncIterator[tuple[ClusterNode, ClusterNode]]:
    """Run `eu`, which stores SECRET for hr/a, and `us`. On exit, check that the layer has not reached `us`."""
    async with two_regions(cluster) as (eu, us):
        await set_policy((eu, us), POLICY)
        await record(us, eu, SECRET, "hr/a")
        yield eu, us
        for headers in ({}, {"range": "bytes=0-1"}, {"range": "bytes=0-1,4-5"}):
            for repository, status in (("hr/a", 403), ("open/a", 404)):
                assert (await us.client.get(f"/v2/{repository}/blobs/{DIGEST}", headers=headers)).status_code == status
        await until_idle(us.fetcher)
        assert not await us.has_blob(DIGEST)


@on_uvloop
async def test_refused_mount_looks_like_missing_blob_in_every_region(cluster: InProcessCluster) -> None:
    def visible(response: httpx.Response) -> object:
        unique = ("location", "docker-upload-uuid", "x-request-id", "date")
        headers = [(name, len(value) if name in unique else value) for name, value in response.headers.items()]
        return response.status_code, response.content, headers

    async with secret_in_eu(cluster) as (eu, us):
        for node in (us, eu):
            for source in ("hr/a", ""):
                refused = await mount(node, "open/a", source)
                assert refused.status_code == 202
                assert visible(refused) == visible(await mount(node, "open/a", source, digest_of(b"never pushed")))
        assert (await eu.client.head(f"/v2/open/a/blobs/{DIGEST}")).status_code == 404
        assert "peer_blob" not in peer_routes(eu)


@pytest.mark.parametrize("names_source", [True, False])
async def test_chain_of_mounts_can_only_add_denied_regions(data_dir: Path, names_source: bool) -> None:
    async with in_process_node(data_dir) as node:
        await node.proposer.propose(replace_policy(node.state_reader, POLICY))
        await node.push_blob("hr/a", SECRET)
        for source, target, status in (
            ("hr/a", "hr/b", 201),
            ("hr/b", "open/a", 202),
            ("hr/b", "legal/a", 202),
            ("hr/b", "both/a", 201),
            ("both/a", "legal/a", 202),
            ("both/a", "open/a", 202),
            ("both/a", "hr/c", 202 if names_source else 201),  # Without `from`, hr/a is the source.
        ):
            assert (await mount(node, target, source if names_source else "")).status_code == status, (source, target)


async def test_shared_layer_is_mounted_only_from_unrestricted_repository(node: InProcessNode) -> None:
    await node.proposer.propose(replace_policy(node.state_reader, POLICY))
    await node.push_blob("hr/a", SECRET)
    for number in range(20):  # The unrestricted repository is not among the first ones that are checked.
        assert (await mount(node, f"hr/{number}", "hr/a")).status_code == 201
    await node.push_blob("base", SECRET)
    for source, target, status in (("hr/a", "open/a", 202), ("base", "open/a", 201), ("", "open/b", 201)):
        assert (await mount(node, target, source)).status_code == status
    for repository in ("base", "open/a", "open/b"):
        assert (await node.client.delete(f"/v2/{repository}/blobs/{DIGEST}")).status_code == 202
    assert (await mount(node, "open/a", "")).status_code == 202


async def test_deleted_layer_cannot_be_mounted(node: InProcessNode) -> None:
    await node.proposer.propose(replace_policy(node.state_reader, POLICY))
    await node.push_blob("hr/a", SECRET)
    assert (await node.client.delete(f"/v2/hr/a/blobs/{DIGEST}")).status_code == 202
    for source in ("hr/a", "open/a", ""):
        assert (await mount(node, "open/a", source)).status_code == 202


@pytest.mark.parametrize("source", ["hr/a", ""])
async def test_rule_that_is_committed_just_before_the_mount_prevents_it(
    node: InProcessNode, monkeypatch: pytest.MonkeyPatch, source: str
) -> None:
    await node.push_blob("hr/a", SECRET)
    propose = node.proposer.propose

    async def add_rule_first(command: Command) -> CommandResult:
        assert isinstance(command, RecordFirstBlob)
        assert isinstance(command.first, MountBlob)
        assert command.first.residency_version is not None
        await propose(replace_policy(node.state_reader, POLICY))
        return await propose(command)

    monkeypatch.setattr(node.proposer, "propose", add_rule_first)
    assert (await mount(node, "open/a", source)).status_code == 202
    assert (await node.client.head(f"/v2/open/a/blobs/{DIGEST}")).status_code == 404


@on_uvloop
async def test_upload_cannot_claim_layer_without_its_bytes(cluster: InProcessCluster) -> None:
    uploads, params = "/v2/open/a/blobs/uploads/", {"digest": DIGEST}
    async with secret_in_eu(cluster) as (eu, us):
        for node in (eu, us):
            assert (await node.client.post(uploads, params=params, content=b"x" * len(SECRET))).status_code == 400
            for started in (await node.client.post(uploads, params=params), await mount(node, "open/a", "hr/a")):
                assert started.status_code == 202
                for _ in range(2):  # A repeated request is treated differently, because the upload has ended.
                    assert (await node.client.put(started.headers["location"], params=params)).status_code in (400, 404)
        location = (await eu.client.post("/v2/hr/a/blobs/uploads/")).headers["location"]
        location = (await eu.client.patch(location, content=SECRET)).headers["location"]
        assert (await eu.client.put(location.replace("/hr/a/", "/open/a/"), params=params)).status_code == 404
        assert (await eu.client.head(f"/v2/open/a/blobs/{DIGEST}")).status_code == 404


@on_uvloop
async def test_manifest_cannot_claim_layer_of_denied_repository(cluster: InProcessCluster) -> None:
    layer = descriptor_of(SECRET)
    async with secret_in_eu(cluster) as (eu, us):
        for content, repository in ((EMPTY, "hr/a"), (EMPTY, "open/a"), (b"last", "open/a")):
            await record(us, eu, content, repository)
        assert await put_manifest(us, "hr/a", image(SECRET)) == 201
        subject = descriptor_of(image(SECRET), IMAGE_MANIFEST)
        for content, media_type, status in (
            (image(SECRET), IMAGE_MANIFEST, 400),
            (index(manifests=[layer]), IMAGE_INDEX, 400),
            (index(manifests=[subject]), IMAGE_INDEX, 400),
            (image(layers=[{**layer, "urls": ["https://example.com/"]}]), IMAGE_MANIFEST, 201),
            (image(subject=subject), IMAGE_MANIFEST, 201),
            (image(subject=layer), IMAGE_MANIFEST, 201),
            (DIGEST.encode(), "text/plain", 201),
            (image(b"last"), IMAGE_MANIFEST, 201),
        ):
            assert await put_manifest(us, "open/a", content, media_type) == status, content
        assert await us.wait_for_blob(digest_of(b"last"))  # The replication rule has processed all earlier pushes.


@on_uvloop
async def test_fetch_of_denied_image_skips_layer_that_another_repository_shares(cluster: InProcessCluster) -> None:
    async with secret_in_eu(cluster) as (eu, us), management_client(eu) as client:
        await record(us, eu, EMPTY, "hr/a")
        await record(us, eu, SECRET, "base")
        assert await put_manifest(eu, "hr/a", image(SECRET)) == 201
        response = await client.post(f"{REPLICATION_PATH}/images/hr/a/manifests/v1", json={})
        results = [
            (each["member"], each["present"], each["queued"], each["denied"]) for each in response.json()["members"]
        ]
        assert results == [("eu", 2, 0, 0), ("us", 0, 0, 2)]


@on_uvloop
async def test_pull_of_shared_blob_brings_no_other_layer_of_denied_image(cluster: InProcessCluster) -> None:
    """A pull normally prefetches the other layers of its image."""
    async with secret_in_eu(cluster) as (eu, us):
        for repository in ("hr/a", "open/a"):
            await record(us, eu, EMPTY, repository)
        assert await put_manifest(us, "hr/a", image(SECRET)) == 201
        for repository, status in (("hr/a", 403), ("open/a", 200)):
            assert (await us.client.get(f"/v2/{repository}/blobs/{digest_of(EMPTY)}")).status_code == status
