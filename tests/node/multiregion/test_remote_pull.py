"""Tests of pulling a blob that is stored on another node."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib

import httpx
import pytest

from chaos.harness.images import digest_of
from consensus.model.names import Digest, StoreId
from consensus.model.parts import PartHasher
from consensus.state.commands.blobs import BlobDescriptor
from consensus.system import disk
from node.storage.downloads import FilesystemDownload
from node.telemetry.records import RequestRecord
from tests.support.content import MIB, noise
from tests.support.gateway.cluster import ClusterNode, InProcessCluster, part_digests, peak_memory, two_regions
from tests.support.gateway.fake_peer import FakePeer, RangeRequest, fake_peer
from tests.support.gateway.node import error_code
from tests.support.gateway.replication import blob_url, peer_routes
from tests.support.http_server import on_uvloop
from tests.support.waiting import until

pytestmark = [pytest.mark.e2e, pytest.mark.usefixtures("fetch_whole_pieces")]


async def blob_requests(node: ClusterNode, at_least: int) -> list[RequestRecord]:
    """Wait until the node has served this many blob requests from peers, and return all that it has served.

    The wait is needed because a request is recorded only after its last byte has been sent.
    """
    await until(lambda: peer_routes(node).count("peer_blob") >= at_least)
    return [record for record in node.peer_recorder.finished if record.route == "peer_blob"]


@on_uvloop
async def test_remote_blob_is_served_and_cached(cluster: InProcessCluster) -> None:
    async with two_regions(cluster) as (eu, us):
        for size in (0, 1, 1000, 65536, 65537, 3 * MIB + 1):
            content = noise(size, f"kept {size}")
            digest = await eu.push(content)
            await us.record_blob(content, eu.store_id)
            answer = await us.client.get(blob_url(digest))
            assert (answer.status_code, answer.content) == (200, content)
            assert await us.wait_for_blob(digest)
            assert (await us.client.get(blob_url(digest))).content == content
            assert us.download_count() == 0
        assert len(await blob_requests(eu, 5)) == 5  # The empty blob needs no request.


@on_uvloop
async def test_small_blob_from_distant_member_is_fetched_in_stripes(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("replication.fetch.transfer.DISTANT_SECONDS", 0.0)
    monkeypatch.setattr("replication.peers.client.DISTANT_SECONDS", 0.0)
    # The handshakes can take seconds on a busy machine. After a probe has timed out, the next blob is not striped.
    monkeypatch.setattr("replication.peers.client.RESPONSE_SECONDS", 600.0)
    monkeypatch.setattr("replication.peers.client.LATE_SECONDS", 600.0)
    async with two_regions(cluster) as (eu, us):
        await until(lambda: us.fetcher._max_stripes(eu.store_id) > 1)
        for size in (1, 10**6):
            content = noise(size, "striped")
            digest = await eu.push(content)
            await us.record_blob(content, eu.store_id)
            assert (await us.client.get(blob_url(digest))).content == content
        sizes = [record.bytes_out for record in await blob_requests(eu, 1 + 28)]
        assert (len(sizes), sum(sizes)) == (1 + 28, 1 + 10**6)


@on_uvloop
async def test_small_blob_from_a_near_member_that_responds_slowly_is_fetched_with_one_request(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("replication.peers.client.PeerClient.rtt_seconds", lambda *_: 0.2)
    content = noise(10**6, "busy")
    async with two_regions(cluster) as (eu, us):
        digest = await eu.push(content)
        await us.record_blob(content, eu.store_id)
        assert (await us.client.get(blob_url(digest))).content == content
        assert [record.bytes_out for record in await blob_requests(eu, 1)] == [len(content)]


@on_uvloop
async def test_concurrent_pulls_share_one_transfer(cluster: InProcessCluster) -> None:
    content = noise(8 * MIB, "many")
    async with two_regions(cluster) as (eu, us):
        digest = await eu.push(content)
        await us.record_blob(content, eu.store_id)
        answers = await asyncio.gather(*(us.client.get(blob_url(digest)) for _ in range(20)))
        assert [answer.text for answer in answers if answer.status_code != 200] == []
        assert all(answer.content == content for answer in answers)
        assert len(await blob_requests(eu, 2)) == 2  # One per piece.
        assert await us.wait_for_blob(digest)
        assert us.fetcher.report(0, []).totals.stored == 1


@on_uvloop
async def test_blob_is_streamed_while_download_is_in_progress(cluster: InProcessCluster) -> None:
    content = noise(2 * MIB, "early")

    async def pause_halfway(request: RangeRequest) -> None:
        await request.send_partial(content, MIB)
        await request.resume.wait()
        await request.send_rest(content)

    async with fake_peer(cluster, "ap", pause_halfway) as ap, two_regions(cluster) as (_, us):
        digest = await us.record_blob(content, ap.store)
        async with us.client.stream("GET", blob_url(digest)) as answer:
            received = b""
            async for chunk in answer.aiter_raw():
                received += chunk
                if len(received) == MIB:
                    ap.resume.set()
        assert received == content
        assert await us.wait_for_blob(digest)


@on_uvloop
async def test_downloaded_range_is_served_without_another_request_to_the_source(cluster: InProcessCluster) -> None:
    content = noise(2 * MIB, "already here")

    async def pause_halfway(request: RangeRequest) -> None:
        await request.send_partial(content, MIB)
        if request.sent_until < request.stop:
            await request.resume.wait()
        await request.send_rest(content)

    async with fake_peer(cluster, "ap", pause_halfway) as ap, two_regions(cluster) as (_, us):
        digest = await us.record_blob(content, ap.store)
        for first in range(0, 1000, 100):
            answer = await us.client.get(blob_url(digest), headers={"range": f"bytes={first}-{first + 99}"})
            assert (answer.status_code, answer.content) == (206, content[first : first + 100])
        ap.resume.set()
        assert await us.wait_for_blob(digest)
        assert ap.offsets == [0]


@on_uvloop
async def test_second_source_resumes_after_first_disconnects(cluster: InProcessCluster) -> None:
    content = noise(3 * MIB, "broken off")

    async def disconnect_after_one_mib(request: RangeRequest) -> None:
        await request.send_partial(content, request.offset + MIB)
        raise ConnectionError("injected failure")

    async with fake_peer(cluster, "ap", disconnect_after_one_mib) as ap, two_regions(cluster) as (eu, us):
        digest = await eu.push(content)
        await us.record_blob(content, ap.store, eu.store_id)
        us.prefer_sources(ap.store, eu.store_id)
        answer = await us.client.get(blob_url(digest))
        assert answer.content == content
        assert ap.offsets == [0]
        last_request = (await blob_requests(eu, 1))[-1]
        assert last_request.status == 206
        assert last_request.bytes_out < len(content)


@on_uvloop
async def test_flapping_source_is_retried_while_it_makes_progress(cluster: InProcessCluster) -> None:
    content = noise(3 * MIB, "flapping")

    async def disconnect_after_one_mib(request: RangeRequest) -> None:
        await request.send_partial(content, request.offset + MIB)
        if request.sent_until < len(content):
            raise ConnectionError("injected failure")
        await request.send_rest(content)

    async with fake_peer(cluster, "ap", disconnect_after_one_mib) as ap, two_regions(cluster) as (_, us):
        digest = await us.record_blob(content, ap.store)
        assert (await us.client.get(blob_url(digest))).content == content
        assert ap.offsets == sorted(set(ap.offsets))
        assert len(ap.offsets) >= 3


async def pull_until_aborted(us: ClusterNode, digest: str, peer: FakePeer, **headers: str) -> bytes:
    """Pull a blob whose response must be aborted, and return the bytes received. The first chunk resumes the peer."""
    received = b""
    async with us.client.stream("GET", blob_url(digest), headers=headers) as answer:
        assert answer.status_code in {200, 206}
        try:
            async for chunk in answer.aiter_raw():
                received += chunk
                peer.resume.set()
        except httpx.TransportError:
            return received
    raise AssertionError("the response was complete, but should have been aborted")


@on_uvloop
async def test_corrupt_data_is_neither_served_nor_stored(cluster: InProcessCluster) -> None:
    content = noise(2 * MIB, "right")
    wrong = content[:-1] + bytes([content[-1] ^ 1])

    async def send_corrupt(request: RangeRequest) -> None:
        await request.send_partial(wrong, MIB)
        await request.resume.wait()
        await request.send_rest(wrong)

    async with fake_peer(cluster, "ap", send_corrupt) as ap, two_regions(cluster) as (eu, us):
        digest = await us.record_blob(content, ap.store)
        received = await pull_until_aborted(us, digest, ap)
        assert content[:MIB].startswith(received)  # The last part is corrupt.
        assert not await us.has_blob(digest)
        await us.wait_for_downloads()
        # The corrupt source is blocked for a while, but another source is used.
        answer = await us.client.get(blob_url(digest))
        assert (answer.status_code, error_code(answer)) == (503, "UNAVAILABLE")
        requests_before = len(ap.offsets)
        await eu.push(content)
        await us.record_blob(content, eu.store_id)
        assert (await us.client.get(blob_url(digest))).content == content
        assert len(ap.offsets) == requests_before


@pytest.mark.parametrize("is_corrupt", [False, True])
@on_uvloop
async def test_blob_that_is_too_large_for_part_digests_starts_at_once_and_completes_only_if_it_is_intact(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch, is_corrupt: bool
) -> None:
    monkeypatch.setattr("consensus.model.parts.MAX_PARTS", 2)
    content = noise(5 * MIB, "model")
    sent = bytes([content[0] ^ is_corrupt]) + content[1:]

    async def pause(request: RangeRequest) -> None:
        if request.offset == 0:
            await request.send_partial(sent, MIB)
            await request.resume.wait()
            await request.send_rest(sent)
        else:
            await request.resume.wait()
            await request.send_all(sent)

    async with fake_peer(cluster, "ap", pause) as ap, two_regions(cluster) as (_, us):
        digest = await us.record_blob(content, ap.store)
        received = b""
        with pytest.raises(httpx.TransportError) if is_corrupt else contextlib.nullcontext():
            async with us.client.stream("GET", blob_url(digest)) as answer:
                async for chunk in answer.aiter_raw():
                    received += chunk
                    ap.resume.set()
        assert sent[: len(received)] == received != b""
        assert (len(received) == len(content)) != is_corrupt
        await us.wait_for_downloads()
        assert await us.has_blob(digest) != is_corrupt


@on_uvloop
async def test_valid_range_of_corrupt_blob_is_served(cluster: InProcessCluster) -> None:
    content = noise(2 * MIB, "range right")

    async def send_corrupt(request: RangeRequest) -> None:
        await request.send_all(content[:MIB] + content[:MIB])

    async with fake_peer(cluster, "ap", send_corrupt) as ap, two_regions(cluster) as (_, us):
        digest = await us.record_blob(content, ap.store)
        answer = await us.client.get(blob_url(digest), headers={"range": "bytes=100-999999"})
        assert (answer.status_code, answer.content) == (206, content[100:1000000])
        await us.wait_for_downloads()
        answer = await us.client.get(blob_url(digest), headers={"range": "bytes=100-199"})
        assert answer.status_code == 503
        us.fetcher._blocklist._blocked.clear()
        answer = await us.client.get(blob_url(digest), headers={"range": "bytes=1048576-1048577"})
        assert answer.status_code == 503


@on_uvloop
async def test_request_while_corrupt_download_is_deleted_gets_only_valid_bytes(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The requests join a transfer that has deleted its files, but has not yet failed or blocked its source."""
    content = noise(2 * MIB, "being deleted")
    deleted, resume, discard = asyncio.Event(), asyncio.Event(), FilesystemDownload.discard

    async def discard_and_pause(download: FilesystemDownload) -> None:
        await discard(download)
        deleted.set()
        await resume.wait()

    monkeypatch.setattr(FilesystemDownload, "discard", discard_and_pause)
    async with (
        fake_peer(cluster, "ap", lambda request: request.send_all(content[:MIB] * 2)) as ap,
        two_regions(cluster) as (_, us),
    ):
        url = blob_url(await us.record_blob(content, ap.store))
        try:
            corrupt = asyncio.create_task(us.client.get(url, headers={"range": f"bytes={MIB}-{MIB + 99}"}))
            await until(deleted.is_set)
            valid = await us.client.get(url, headers={"range": "bytes=100-199"})
            assert (valid.status_code, valid.content) == (206, content[100:200])
            idle = asyncio.create_task(us.wait_for_downloads())
            await asyncio.sleep(0)
            assert (us.download_count(), idle.done()) == (0, False)
        finally:
            resume.set()
        await idle
        assert (await corrupt).status_code == 503
        assert (await us.client.get(url, headers={"range": "bytes=100-199"})).status_code == 503


@pytest.mark.slow
@on_uvloop
@pytest.mark.parametrize("parts", ["none", "all", "last", "other-blob"])
async def test_pull_succeeds_despite_invalid_part_digests(
    cluster: InProcessCluster, parts: str, caplog: pytest.LogCaptureFixture
) -> None:
    """The part digests in the log are missing or wrong, and the only source has the correct data."""
    content = noise(9 * MIB + 5, f"parts {parts}")
    valid = part_digests(content)
    invalid = {
        "none": b"",
        "all": bytes(len(valid)),
        "last": valid[:-1] + bytes([valid[-1] ^ 1]),
        "other-blob": part_digests(content[::-1]),
    }[parts]
    async with two_regions(cluster) as (eu, us):
        digest = await eu.push(content)
        await us.record_blob(content, eu.store_id, parts=invalid)
        answers = await asyncio.gather(*(us.client.get(blob_url(digest)) for _ in range(3)))
        assert [answer.content == content for answer in answers] == [True] * 3
        assert await us.wait_for_blob(digest)
        assert ("part_digests_invalid" in caplog.text) == (parts != "none")


@pytest.mark.slow
@on_uvloop
@pytest.mark.parametrize("size", [-1, 1, 100])
async def test_source_reporting_wrong_size_is_skipped(cluster: InProcessCluster, size: int) -> None:
    content = noise(MIB, f"size {size}")

    async def send_wrong_size(request: RangeRequest) -> None:
        await request.send_all(content[: len(content) + size] + b"x" * size)

    async with fake_peer(cluster, "ap", send_wrong_size) as ap, two_regions(cluster) as (eu, us):
        digest = await eu.push(content)
        await us.record_blob(content, ap.store, eu.store_id)
        us.prefer_sources(ap.store, eu.store_id)
        assert (await us.client.get(blob_url(digest))).content == content
        assert ap.offsets == [0]


@on_uvloop
async def test_range_requests_for_remote_blob_return_requested_bytes(cluster: InProcessCluster) -> None:
    async with two_regions(cluster) as (eu, us):
        for first, last in ((0, 0), (0, 99), (MIB, MIB + 70000), (2 * MIB - 5, 2 * MIB - 1), (5, 2 * MIB - 1)):
            content = noise(2 * MIB, f"range {first} {last}")
            digest = await eu.push(content)
            await us.record_blob(content, eu.store_id)
            answer = await us.client.get(blob_url(digest), headers={"range": f"bytes={first}-{last}"})
            assert answer.status_code == 206
            assert answer.headers["content-range"] == f"bytes {first}-{last}/{len(content)}"
            assert answer.content == content[first : last + 1]


@on_uvloop
async def test_head_request_does_not_fetch_blob(cluster: InProcessCluster) -> None:
    content = noise(1000, "head")
    async with two_regions(cluster) as (eu, us):
        digest = await eu.push(content)
        await us.record_blob(content, eu.store_id)
        answer = await us.client.head(blob_url(digest))
        assert (answer.status_code, answer.headers["content-length"]) == (200, "1000")
        assert not await us.has_blob(digest)
        assert not any(record.bytes_out for record in eu.peer_recorder.finished if record.route == "peer_blob")


@on_uvloop
async def test_pull_returns_503_when_no_source_can_serve_blob(
    cluster: InProcessCluster, caplog: pytest.LogCaptureFixture
) -> None:
    content = noise(1000, "no source")
    cluster.add("ap").listener.close()
    async with two_regions(cluster) as (eu, us):
        digest = await us.record_blob(content, eu.store_id)
        lost = await us.client.get(blob_url(digest))
        assert (lost.status_code, error_code(lost)) == (503, "UNAVAILABLE")
        assert lost.json()["errors"][0]["detail"]["digest"] == digest
        assert "blob_lost" in caplog.text
        await us.record_blob(content, StoreId("9" * 32))  # The store of a member that is not running.
        later = await us.client.get(blob_url(digest))
        assert (later.status_code, error_code(later)) == (503, "UNAVAILABLE")
        assert int(later.headers["retry-after"]) > 0
        unknown = await us.client.get(blob_url(digest_of(b"unknown")))
        assert (unknown.status_code, error_code(unknown)) == (404, "BLOB_UNKNOWN")
        await eu.stop_peer_api()
        await eu.push(content)
        assert (await us.client.get(blob_url(digest))).status_code == 503


@on_uvloop
async def test_download_continues_after_first_client_disconnects(cluster: InProcessCluster) -> None:
    content = noise(4 * MIB, "gone")

    async def pause_halfway(request: RangeRequest) -> None:
        await request.send_partial(content, 2 * MIB)
        await request.resume.wait()
        await request.send_rest(content)

    async with fake_peer(cluster, "ap", pause_halfway) as ap, two_regions(cluster) as (_, us):
        digest = await us.record_blob(content, ap.store)
        async with us.client.stream("GET", blob_url(digest)) as answer:
            assert await anext(answer.aiter_raw())
        await until(lambda: us.recorder.finished)
        assert us.download_count() == 1
        second = asyncio.create_task(us.client.get(blob_url(digest)))
        await until(lambda: us.recorder.started == 2)
        ap.resume.set()
        assert (await second).content == content
        assert set(ap.offsets) <= {0, 2 * MIB}  # A retry may start at the offset where the first request stalled.
        assert await us.wait_for_blob(digest)


@on_uvloop
async def test_slow_client_does_not_block_other_clients(cluster: InProcessCluster) -> None:
    content = noise(16 * MIB, "slow")
    async with two_regions(cluster) as (eu, us):
        digest = await eu.push(content)
        await us.record_blob(content, eu.store_id)
        async with us.client.stream("GET", blob_url(digest)) as slow:
            chunks = slow.aiter_raw()
            received = await anext(chunks)
            assert (await us.client.get(blob_url(digest))).content == content
            async for chunk in chunks:
                received += chunk
        assert received == content
        assert len(await blob_requests(eu, 4)) == 4  # One per piece.


@on_uvloop
async def test_blob_is_passed_through_when_disk_is_full(cluster: InProcessCluster) -> None:
    content = noise(3 * MIB, "full")
    async with two_regions(cluster) as (eu, us):
        digest = await eu.push(content)
        await us.record_blob(content, eu.store_id)
        us.blobs._min_free_bytes = 2**62
        answer = await us.client.get(blob_url(digest))
        assert (answer.status_code, answer.content) == (200, content)
        part = await us.client.get(blob_url(digest), headers={"range": "bytes=1000000-2000000"})
        assert (part.status_code, part.content) == (206, content[1000000:2000001])
        small = await us.client.get(blob_url(digest), headers={"range": "bytes=7-7"})
        assert small.content == content[7:8]
        assert not await us.has_blob(digest)
        assert us.download_count() == 0


@on_uvloop
async def test_cache_leaves_room_for_pushes(cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    content = noise(3 * MIB, "not cached")
    async with two_regions(cluster) as (eu, us):
        digest = await eu.push(content)
        await us.record_blob(content, eu.store_id)
        monkeypatch.setattr(disk, "free_bytes", lambda _: 2 * us.blobs._min_free_bytes + MIB)
        answer = await us.client.get(blob_url(digest))
        assert (answer.status_code, answer.content) == (200, content)
        assert (await us.has_blob(digest), us.download_count()) == (False, 0)
        assert await us.has_blob(await us.push(noise(3 * MIB, "pushed")))


@on_uvloop
async def test_full_disk_rejects_large_blob_without_part_digests(cluster: InProcessCluster) -> None:
    content, small = noise(5 * MIB, "full without parts"), noise(MIB, "small")
    async with two_regions(cluster) as (eu, us):
        for each in (content, small):
            await eu.push(each)
            await us.record_blob(each, eu.store_id, parts=b"")
        us.blobs._min_free_bytes = 2**62
        answer = await us.client.get(blob_url(digest_of(content)))
        assert (answer.status_code, error_code(answer)) == (507, "STORAGE_FULL")
        assert (await us.client.get(blob_url(digest_of(small)))).content == small


@on_uvloop
@pytest.mark.parametrize("at", [0, 16383, 16384, MIB + 7, 2 * MIB - 1])
async def test_passthrough_never_serves_corrupt_data(cluster: InProcessCluster, at: int) -> None:
    content = noise(2 * MIB, f"full and wrong {at}")
    wrong = content[:at] + bytes([content[at] ^ 1]) + content[at + 1 :]

    async with (
        fake_peer(cluster, "ap", lambda request: request.send_all(wrong)) as ap,
        two_regions(cluster) as (eu, us),
    ):
        digest = await us.record_blob(content, ap.store)
        us.blobs._min_free_bytes = 2**62
        received = b""
        with contextlib.suppress(httpx.TransportError):
            async with us.client.stream("GET", blob_url(digest)) as answer:
                assert answer.status_code == (200 if at >= 16384 else 503)
                if answer.status_code == 200:
                    async for chunk in answer.aiter_raw():
                        received += chunk
        assert content.startswith(received)
        assert len(received) <= at
        await eu.push(content)
        await us.record_blob(content, ap.store, eu.store_id)
        us.services.remote_blobs._passthroughs._blocklist._blocked.clear()
        us.prefer_sources(ap.store, eu.store_id)
        assert (await us.client.get(blob_url(digest))).content == content
        assert us.download_count() == 0


@on_uvloop
async def test_large_pull_uses_bounded_memory(cluster: InProcessCluster) -> None:
    size, piece = 100 * MIB, noise(MIB, "large")

    async def serve(request: RangeRequest) -> None:
        await request.send_headers(size)
        for at in range(request.offset, request.stop, MIB):
            await request.send_body(piece, more=at + MIB < request.stop)

    hasher, parts = hashlib.sha256(), PartHasher()
    for _ in range(size // MIB):
        hasher.update(piece)
        parts.update(piece)
    digest = f"sha256:{hasher.hexdigest()}"
    async with fake_peer(cluster, "ap", serve) as ap, two_regions(cluster) as (_, us):
        await us.record_blob_fact(BlobDescriptor(Digest.parse(digest), size, parts.digests(size)), ap.store)
        us.prefer_sources(ap.store)  # Treat the peer as nearby, whatever round-trip time was measured.
        before = peak_memory(reset=True)
        received = 0
        async with us.client.stream("GET", blob_url(digest)) as answer:
            async for chunk in answer.aiter_raw():
                received += len(chunk)
        assert received == size
        assert peak_memory() - before < 40 * MIB  # This covers both nodes and the client.
        assert await us.wait_for_blob(digest)
