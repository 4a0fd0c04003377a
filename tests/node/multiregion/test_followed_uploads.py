"""A layer is copied to another region while it is being pushed."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import httpx
import pytest

from chaos.harness.images import IMAGE_MANIFEST, digest_of
from consensus.model.names import Digest
from consensus.model.policy import BandwidthLimit, ReplicationPolicy, ResidencyRule
from node.replicator import process
from replication.copies import follower
from replication.fetch.ratelimit import SLICES_PER_SECOND
from replication.peers.client import PeerClient
from replication.peers.messages import REGION_HEADER
from tests.support.content import MIB, noise
from tests.support.gateway.cluster import REPOSITORY, ClusterNode, InProcessCluster, two_regions
from tests.support.gateway.node import image
from tests.support.gateway.replication import EMPTY, durable, form_cluster, set_policy
from tests.support.http_server import on_uvloop
from tests.support.waiting import until

DATA_STATUSES = {206, 499}  # 499 means that the follower had all the data and disconnected before the response ended.
TwoNodes = tuple[ClusterNode, ClusterNode]


@asynccontextmanager
async def durable_regions(
    cluster: InProcessCluster, policy: ReplicationPolicy | None = None
) -> AsyncIterator[TwoNodes]:
    async with two_regions(cluster) as (eu, us):
        await form_cluster(eu, us)
        await set_policy((eu, us), policy or durable())
        yield eu, us


def followed_bytes(region: ClusterNode) -> int:
    """Return the number of bytes that the node has fetched from uploads on other nodes."""
    return sum(file.stat().st_size for file in (region.directory / "upload-mirrors").glob("*/data"))


def followed_count(region: ClusterNode) -> int:
    return len(list((region.directory / "upload-mirrors").iterdir()))


def bytes_sent(region: ClusterNode, route: str) -> int:
    """Return the number of bytes that the node has sent to other members on this route."""
    return sum(record.bytes_out for record in region.peer_recorder.finished if record.route == route)


def slice_sizes(region: ClusterNode) -> list[int]:
    """Return the size of each response in which the node sent upload data to a follower."""
    records = region.peer_recorder.finished
    return [each.bytes_out for each in records if each.route == "upload_tail" and each.status in DATA_STATUSES]


async def start_upload(region: ClusterNode) -> str:
    return str((await region.client.post(f"/v2/{REPOSITORY}/blobs/uploads/")).headers["location"])


async def patch(region: ClusterNode, location: str, content: bytes, start: int) -> str:
    headers = {"content-range": f"{start}-{start + len(content) - 1}"}
    answer = await region.client.patch(location, content=content, headers=headers)
    assert answer.status_code == 202, answer.text
    return str(answer.headers["location"])


async def finish_upload(region: ClusterNode, location: str, content: bytes) -> None:
    answer = await region.client.put(location, params={"digest": digest_of(content)})
    assert answer.status_code == 201, answer.text


async def put(region: ClusterNode, layer: bytes, tag: str = "v1") -> httpx.Response:
    url, content = f"/v2/{REPOSITORY}/manifests/{tag}", image(layer)
    return await region.client.put(url, content=content, headers={"content-type": IMAGE_MANIFEST})


@pytest.mark.slow
@on_uvloop
async def test_chunked_upload_is_followed_without_blob_fetch(cluster: InProcessCluster) -> None:
    async with durable_regions(cluster) as (eu, us):
        layer, location = noise(11 * MIB + 77, "followed"), await start_upload(eu)
        for start in range(0, len(layer), 3 * MIB):
            location = await patch(eu, location, layer[start : start + 3 * MIB], start)
            uploaded = min(start + 3 * MIB, len(layer))
            # Up to 2 MiB may still be buffered.
            await until(lambda: followed_bytes(us) >= uploaded - 2 * MIB)  # noqa: B023
        assert await us.has_blob(digest_of(layer)) is False
        await finish_upload(eu, location, layer)
        await until(lambda: us.blobs.contains(Digest.parse(digest_of(layer))))
        assert sum(slice_sizes(eu)) + bytes_sent(eu, "peer_blob") < len(layer) + 2 * MIB
        assert not followed_bytes(us)
        for content in (EMPTY, layer):
            await us.record_blob(content, eu.store_id)
        await eu.push(EMPTY)
        assert (await put(eu, layer)).status_code == 201


@pytest.mark.e2e
@on_uvloop
async def test_monolithic_upload_is_followed(cluster: InProcessCluster) -> None:
    async with durable_regions(cluster) as (eu, us):
        layer = noise(24 * MIB, "at once")

        async def slow_body() -> AsyncIterator[bytes]:
            for start in range(0, len(layer), MIB):
                yield layer[start : start + MIB]
                await asyncio.sleep(0.01)
            await until(lambda: followed_bytes(us) >= len(layer) - 2 * MIB)

        url = f"/v2/{REPOSITORY}/blobs/uploads/?digest={digest_of(layer)}"
        assert (await eu.client.post(url, content=slow_body())).status_code == 201
        assert await us.wait_for_blob(digest_of(layer))
        assert bytes_sent(eu, "peer_blob") <= 5 * MIB


@pytest.mark.e2e
@on_uvloop
async def test_layer_crosses_a_distant_link_once_although_its_manifest_follows_at_once(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.runtime.faults.FaultFile.link_delay", lambda *_: 0.08)
    async with durable_regions(cluster) as (eu, us):
        await eu.push(EMPTY)
        layer = noise(5 * MIB, "distant")
        location = await patch(eu, await start_upload(eu), layer, 0)
        await until(lambda: followed_bytes(us) >= 3 * MIB)
        await finish_upload(eu, location, layer)
        assert (await put(eu, layer)).status_code == 201
        assert await us.has_blob(digest_of(layer))
        assert bytes_sent(eu, "peer_blob") <= 2 * MIB
        assert slice_sizes(eu)[0] < MIB


@pytest.mark.e2e
@pytest.mark.parametrize("copies", [1, 2])
@on_uvloop
async def test_upload_with_equal_requests_is_copied_as_its_digest_shows(cluster: InProcessCluster, copies: int) -> None:
    async with durable_regions(cluster) as (eu, us):
        chunk, location = noise(3 * MIB, f"sent twice, meant {copies}"), await start_upload(eu)
        for _ in range(2):
            assert (await eu.client.patch(location, content=chunk)).status_code == 202
            await until(lambda: followed_bytes(us) >= MIB)
        await finish_upload(eu, location, chunk * copies)
        assert await us.wait_for_blob(digest_of(chunk * copies))


@on_uvloop
async def test_copy_of_cancelled_upload_is_removed(cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(process, "SCAN_SECONDS", 0.1)
    monkeypatch.setattr(process, "TICK_SECONDS", 0.1)
    monkeypatch.setattr(follower, "EXPIRY_SECONDS", 0.5)
    async with durable_regions(cluster) as (eu, us):
        layer, location = noise(3 * MIB, "cancelled"), await start_upload(eu)
        location = await patch(eu, location, layer, 0)
        await until(lambda: followed_bytes(us) >= MIB)
        assert (await eu.client.delete(location)).status_code == 204
        await until(lambda: not followed_count(us))
        assert not await us.has_blob(digest_of(layer))


@on_uvloop
async def test_follower_with_wrong_bytes_is_repaired_by_fetching(cluster: InProcessCluster) -> None:
    """A gateway that crashes can leave bytes that the upload state does not cover. The client sends them again."""
    async with durable_regions(cluster) as (eu, us):
        layer, location = noise(9 * MIB, "otherwise"), await start_upload(eu)
        location = await patch(eu, location, layer[: 5 * MIB], 0)
        (data,) = (eu.directory / "uploads").glob("*/data")
        with data.open("ab") as file:
            file.write(bytes(2 * MIB))
        await until(lambda: followed_bytes(us) >= 6 * MIB)
        location = await patch(eu, location, layer[5 * MIB :], 5 * MIB)
        await finish_upload(eu, location, layer)
        assert await us.wait_for_blob(digest_of(layer))
        await until(lambda: bytes_sent(eu, "peer_blob") >= 3 * MIB)
        assert bytes_sent(eu, "peer_blob") <= 6 * MIB  # The fetch starts at the first corrupt part.


@on_uvloop
async def test_follower_respects_bandwidth_limit(cluster: InProcessCluster) -> None:
    limit = BandwidthLimit(bytes_per_second=4 * MIB, sources=("eu",), targets=("us",))
    async with durable_regions(cluster, durable(limits=(limit,))) as (eu, us):
        await until(lambda: us.fetcher.limiter.acquire_for_passthrough(eu.store_id, 1))
        layer, location = noise(5 * MIB, "bounded"), await start_upload(eu)
        location = await patch(eu, location, layer, 0)
        await until(lambda: followed_bytes(us) >= 4 * MIB)
        await finish_upload(eu, location, layer)
        assert await us.wait_for_blob(digest_of(layer))
        assert max(slice_sizes(eu)) <= limit.bytes_per_second / SLICES_PER_SECOND
        assert sum(slice_sizes(eu)) <= len(layer)


@on_uvloop
async def test_new_residency_rule_stops_the_follower(cluster: InProcessCluster) -> None:
    async with durable_regions(cluster) as (eu, us):
        layer, location = noise(9 * MIB, "denied during the upload"), await start_upload(eu)
        location = await patch(eu, location, layer[: 3 * MIB], 0)
        await until(lambda: followed_bytes(us) >= MIB)
        await set_policy(
            (eu, us), durable(residency=(ResidencyRule(repositories=("team/*",), denied_regions=("us",)),))
        )
        location = await patch(eu, location, layer[3 * MIB :], 3 * MIB)
        await until(lambda: slice_sizes(eu))
        await finish_upload(eu, location, layer)
        assert bytes_sent(eu, "upload_tail") <= 3 * MIB + 1000


@on_uvloop
async def test_upload_is_not_followed_without_rule_or_to_denied_region(cluster: InProcessCluster) -> None:
    async with durable_regions(cluster) as (eu, us):
        await eu.push(noise(3 * MIB, "elsewhere"), "tools")
        residency_rule = ResidencyRule(repositories=("team/*",), denied_regions=("us",))
        await set_policy((eu, us), durable(residency=(residency_rule,)))
        await eu.push(noise(3 * MIB, "denied in us"))
        assert "keep" not in [record.route for record in us.peer_recorder.finished]
        location = await start_upload(eu)
        token = location.rpartition("/")[2]
        members = eu.services.cluster
        assert members
        path = f"/meridian/peer/v1/uploads/{token}?repository={REPOSITORY}"
        statuses = []
        for region, start in (("us", "0"), ("ap", "x")):
            headers = [(REGION_HEADER, region), ("range", f"bytes={start}-9")]
            statuses.append(await peer_get_status(us, path, headers))
        assert statuses == [403, 400]
        assert await peer_get_status(us, path, [(REGION_HEADER, ""), ("range", "bytes=0-9")]) == 403


async def peer_get_status(region: ClusterNode, path: str, headers: list[tuple[str, str]]) -> int:
    """Send a GET request from this node to the peer API of `eu`, and return the status."""
    peers = region.fetcher._source
    assert isinstance(peers, PeerClient)
    async with peers._send("eu", "GET", path, headers=headers) as response:
        return response.status
