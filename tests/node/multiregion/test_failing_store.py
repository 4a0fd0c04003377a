"""Pulls and pushes on a member whose store or replicator fails or hangs."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import NoReturn

import pytest

from chaos.harness import oci
from consensus.model.names import Digest
from consensus.model.policy import ReplicationPolicy, ResidencyRule
from node.health.checks import PASSED, Check, Outcome
from node.registry import blob_access
from node.registry.remote import failover
from node.replicator import rpc, silence
from node.runtime.ipc import IpcClient
from node.storage.reader import FileReader
from replication.fetch import passthrough
from replication.peers.directory import PeerUnreachable
from replication.stores import StoreFailed
from tests.support.content import MIB, noise
from tests.support.gateway.byte_ranges import check_parts, range_header
from tests.support.gateway.cluster import REPOSITORY, ClusterNode, InProcessCluster, two_regions
from tests.support.gateway.node import error_code, image
from tests.support.gateway.replication import EMPTY, blob_url, durable, push_manifest, set_policy, three_regions
from tests.support.waiting import until

pytestmark = pytest.mark.e2e

FAILED = Outcome("failed", "the disk cannot be read")
LAYER = noise(2 * MIB, "layer")
SMALL = noise(1000, "small")  # The fast path serves this one.


@pytest.fixture(autouse=True)
def short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(failover, "HEDGE_SECONDS", 0.05)
    monkeypatch.setattr(blob_access, "LOOKUP_SECONDS", 0.05)
    monkeypatch.setattr(blob_access, "POLL_SECONDS", 0.05)


async def store_on_both(eu: ClusterNode, us: ClusterNode, content: bytes) -> str:
    await us.push(content)
    await us.record_blob(content, eu.store_id)
    await eu.push(content)
    return await eu.record_blob(content, us.store_id)


async def store_on_eu(eu: ClusterNode, us: ClusterNode, content: bytes) -> str:
    await eu.push(content)
    return await us.record_blob(content, eu.store_id)


async def check_pulls(node: ClusterNode, digest: str, content: bytes) -> None:
    """Pull a blob in every way that a client can."""
    whole = await node.client.get(blob_url(digest))
    assert (whole.status_code, whole.content) == (200, content)
    head = await node.client.head(blob_url(digest))
    assert (head.status_code, head.headers["content-length"]) == (200, str(len(content)))
    part = await node.client.get(blob_url(digest), headers={"range": "bytes=7-99"})
    assert (part.status_code, part.content) == (206, content[7:100])
    ranges = [range(len(content) - 50, len(content)), range(10), range(20, 30)]
    check_parts(await node.client.get(blob_url(digest), headers=range_header(ranges)), content, ranges)


def hang_store(node: ClusterNode, monkeypatch: pytest.MonkeyPatch) -> list[Digest]:
    """Make the lookups of a store wait forever. Return the list to which each lookup adds its digest."""
    lookups: list[Digest] = []

    async def hang(digest: Digest) -> None:
        lookups.append(digest)
        await asyncio.Future()

    monkeypatch.setattr(node.blobs, "has_file_server", True)
    monkeypatch.setattr(node.blobs, "open", hang)
    monkeypatch.setattr(node.blobs, "stat", hang)
    return lookups


def report(node: ClusterNode, outcome: Outcome) -> None:
    node.health_table.report(Check.STORE, outcome, valid_seconds=600)


@pytest.mark.parametrize("fault", ["error", "hang"])
async def test_pulls_succeed_before_the_check_has_noticed_an_outage(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    async with two_regions(cluster) as (eu, us):
        blobs = {await store_on_both(eu, us, content): content for content in (LAYER, SMALL)}
        blobs[await store_on_eu(eu, us, LAYER[1:])] = LAYER[1:]
        if fault == "error":
            us.blobs.injected_outage = lambda: "out of order"
        else:
            hang_store(us, monkeypatch)

        for digest, content in blobs.items():
            await check_pulls(us, digest, content)


async def test_failed_store_is_not_used_until_it_recovers(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with two_regions(cluster) as (eu, us):
        digest = await store_on_both(eu, us, LAYER)
        with monkeypatch.context() as patch:
            lookups = hang_store(us, patch)
            report(us, FAILED)
            await check_pulls(us, digest, LAYER)
            with pytest.raises(PeerUnreachable, match="HTTP status 503"):
                async with eu.fetcher._source.stream_blob(us.store_id, Digest.parse(digest), 0, 1):
                    pass
            assert lookups == []

        report(us, PASSED)
        await eu.stop_peer_api()
        await check_pulls(us, digest, LAYER)


@pytest.mark.parametrize("fault", ["error", "hang"])
async def test_response_continues_from_another_region(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    async with two_regions(cluster) as (eu, us):
        digest = await store_on_both(eu, us, LAYER)
        read = FileReader.read

        async def read_only_the_start(reader: FileReader, offset: int, length: int) -> bytes:
            if reader._store is not us.blobs or offset < MIB:
                return await read(reader, offset, length)
            if fault == "hang":
                await asyncio.Future()
            raise StoreFailed("reading a blob: Input/output error")

        us.blobs.has_file_server = True  # No read bypasses `FileReader.read`.
        monkeypatch.setattr(FileReader, "read", read_only_the_start)
        await check_pulls(us, digest, LAYER)
        ranges = [range(10), range(MIB + 5, MIB + 50), range(MIB + 60, MIB + 70), range(2 * MIB - 9, 2 * MIB)]
        check_parts(await us.client.get(blob_url(digest), headers=range_header(ranges)), LAYER, ranges)


async def test_slow_store_still_serves_the_only_copy(cluster: InProcessCluster) -> None:
    async with two_regions(cluster) as (eu, us):
        digest = await store_on_eu(eu, us, LAYER)
        report(eu, FAILED)
        await check_pulls(eu, digest, LAYER)
        await check_pulls(us, digest, LAYER)


async def test_only_copy_in_a_hanging_store_is_unavailable_and_not_unknown(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(failover, "BUSY_SECONDS", 0.05)
    async with two_regions(cluster) as (eu, _):
        digest = await eu.push(LAYER)
        hang_store(eu, monkeypatch)
        report(eu, FAILED)
        assert (await eu.client.head(blob_url(digest))).status_code == 503
        response = await eu.client.get(blob_url(digest))
        assert (response.status_code, error_code(response)) == (503, "UNAVAILABLE")
        assert "the blob store of this node is unavailable" in response.text


async def test_more_pulls_than_streams_all_succeed(cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(passthrough, "MAX_PASSTHROUGHS", 2)
    async with two_regions(cluster) as (eu, us):
        digest = await store_on_eu(eu, us, LAYER)
        us.blobs.injected_outage = lambda: "out of order"
        responses = await asyncio.gather(*(us.client.get(blob_url(digest)) for _ in range(12)))
        assert all(response.content == LAYER for response in responses)


async def test_residency_rule_stops_a_failover(cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """The rule arrives after the request was authorized, and the source has not applied it yet."""
    policy = ReplicationPolicy(residency=(ResidencyRule(repositories=("team/*",), denied_regions=("us",)),))
    monkeypatch.setattr(failover, "HEDGE_SECONDS", 600)
    async with two_regions(cluster) as (eu, us):
        digest = await store_on_both(eu, us, LAYER)

        async def fail_after_new_rule(_: Digest) -> NoReturn:
            await set_policy([us], policy)
            raise StoreFailed("opening a blob: Input/output error")

        monkeypatch.setattr(us.blobs, "open", fail_after_new_rule)
        response = await us.client.get(blob_url(digest))
        assert (response.status_code, error_code(response)) == (403, "DENIED")


@pytest.mark.parametrize("outcome", [FAILED, Outcome("degraded", "the disk cannot be written")])
async def test_pushes_are_refused_with_the_reason(cluster: InProcessCluster, outcome: Outcome) -> None:
    async with two_regions(cluster) as (_, us):
        location = (await oci.send(us.client, oci.start_upload(REPOSITORY))).headers["location"]
        report(us, outcome)
        new = await oci.send(us.client, oci.post_blob(REPOSITORY, SMALL))
        continued = await us.client.patch(location, content=SMALL)
        for response in (new, continued):
            assert response.status_code == 503
            assert "the blob store of member us in region us is failing" in response.text

        report(us, PASSED)
        assert (await us.client.patch(location, content=SMALL)).status_code == 202


async def test_durable_push_uses_another_region(cluster: InProcessCluster) -> None:
    async with three_regions(cluster, durable()) as (eu, us, ap):
        report(us, FAILED)
        digests = [await eu.push(content) for content in (EMPTY, SMALL)]
        for content in (EMPTY, SMALL):
            for node in (us, ap):
                await node.record_blob(content, eu.store_id)

        await push_manifest(eu, image(SMALL))
        assert [await ap.has_blob(digest) for digest in digests] == [True, True]
        assert [await us.has_blob(digest) for digest in digests] == [False, False]


async def test_download_that_waits_for_a_hanging_disk_fails_over(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with two_regions(cluster) as (eu, us):
        digest = await store_on_eu(eu, us, LAYER)

        async def hang(*_: object) -> None:
            report(us, Outcome("degraded", "the disk cannot be written"))
            await asyncio.Future()

        monkeypatch.setattr(us.fetcher._downloads, "open_download", hang)
        await check_pulls(us, digest, LAYER)


@asynccontextmanager
async def without_replicator(node: ClusterNode, *, is_hung: bool) -> AsyncIterator[None]:
    """Connect a gateway to a socket that never responds, or that does not exist."""
    client = node.services.replicator
    working = client._ipc
    socket = Path(node.directory, "hung.sock")
    connections: list[asyncio.StreamWriter] = []
    async with await asyncio.start_unix_server(lambda _, writer: connections.append(writer), socket):
        client._ipc = IpcClient(socket if is_hung else socket.with_name("none.sock"))
        try:
            yield
        finally:
            await client._ipc.close()
            client._ipc = working
            for writer in connections:
                writer.close()


@pytest.mark.parametrize("is_hung", [True, False])
async def test_remote_layers_are_streamed_without_the_replicator(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch, is_hung: bool
) -> None:
    async with two_regions(cluster) as (eu, us):
        digest = await store_on_eu(eu, us, LAYER)
        with monkeypatch.context() as patch:
            patch.setattr(rpc, "STATUS_TIMEOUT_SECONDS", 0.05)
            patch.setattr(rpc, "UNRESPONSIVE_SECONDS", 0.1)
            patch.setattr(silence, "TICK_SECONDS", 0.05)
            async with without_replicator(us, is_hung=is_hung):
                await check_pulls(us, digest, LAYER)
                assert us.services.replicator.is_unresponsive
                assert not await us.has_blob(digest)

        await until(lambda: not us.services.replicator.is_unresponsive)
        await check_pulls(us, digest, LAYER)
        assert await us.wait_for_blob(digest)
