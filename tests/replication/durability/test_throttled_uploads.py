"""Tests for rate-limited upload prefetching, which acquires bandwidth before each range request."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from consensus.model.names import StoreId
from consensus.model.policy import BandwidthLimit
from replication.durability.upload_prefetch import MAX_CONCURRENT_SLICES, ThrottledUploads
from replication.fetch import ledbat
from replication.fetch.ratelimit import UPLOAD_PREFETCH_CONSUMER, BandwidthLimiter
from replication.peers.directory import PeerProtocolError, UploadEnded
from replication.peers.messages import RemoteUpload
from tests.support.content import noise
from tests.support.virtual_time import on_virtual_time

UPLOAD = RemoteUpload("eu", "team/app", "one")
STORE = StoreId("e" * 32)
CONTENT = noise(3_000_000, 7)
LIMIT = BandwidthLimit(bytes_per_second=8_000_000, sources=("eu",), targets=("us",))


class FakePeer:
    """A fake peer with an upload that has stopped growing."""

    def __init__(self, content: bytes = CONTENT) -> None:
        self.content = content
        self.requests: list[tuple[int, int | None]] = []
        self.in_flight = self.peak_in_flight = 0
        self.surplus = b""

    async def store_of(self, member: str) -> StoreId | None:
        assert member == "eu"
        return STORE

    async def upload_size(self, remote_upload: RemoteUpload, min_bytes: int) -> int:
        assert remote_upload == UPLOAD
        assert min_bytes > 0
        return len(self.content)

    @asynccontextmanager
    async def stream_upload(
        self, remote_upload: RemoteUpload, start: int, stop: int | None = None
    ) -> AsyncIterator[AsyncIterator[bytes]]:
        assert remote_upload == UPLOAD
        self.requests.append((start, stop))
        if start >= len(self.content):
            raise UploadEnded("the upload has ended")
        self.in_flight += 1
        self.peak_in_flight = max(self.in_flight, self.peak_in_flight)
        try:
            await asyncio.sleep(0.05)  # One round trip.
            yield self._chunks(self.content[start:stop] + self.surplus)
        finally:
            self.in_flight -= 1

    async def _chunks(self, content: bytes) -> AsyncIterator[bytes]:
        for at in range(0, len(content), 50_000):
            yield content[at : at + 50_000]
            await asyncio.sleep(0)


def make_limiter(*limits: BandwidthLimit) -> BandwidthLimiter:
    limiter = BandwidthLimiter("us", lambda _: "eu")
    limiter.configure(limits, 0)
    return limiter


async def read_upload(uploads: ThrottledUploads, start: int = 0) -> bytes:
    async with uploads.stream_upload(UPLOAD, start) as chunks:
        return b"".join([chunk async for chunk in chunks])


class EmptyResponsePeer(FakePeer):
    """A fake peer that returns empty responses."""

    @asynccontextmanager
    async def stream_upload(self, *_: object, **__: object) -> AsyncIterator[AsyncIterator[bytes]]:
        yield self._chunks(b"")


@on_virtual_time
async def test_empty_response_yields_no_chunks() -> None:
    async with ThrottledUploads(EmptyResponsePeer(), make_limiter(LIMIT)).stream_upload(UPLOAD, 0) as chunks:
        assert [chunk async for chunk in chunks] == []


@on_virtual_time
async def test_limited_upload_arrives_in_throttled_slices() -> None:
    peer, limits = FakePeer(), make_limiter(LIMIT)
    started_at = asyncio.get_running_loop().time()
    assert await read_upload(ThrottledUploads(peer, limits), 1000) == CONTENT[1000:]
    seconds = asyncio.get_running_loop().time() - started_at
    assert seconds > 0.8 * len(CONTENT) / LIMIT.bytes_per_second
    slice_bytes = limits.max_slice_bytes(UPLOAD_PREFETCH_CONSUMER, STORE)
    assert all(stop and stop - start <= slice_bytes for start, stop in peer.requests)
    assert 1 < peer.peak_in_flight <= MAX_CONCURRENT_SLICES
    assert not peer.in_flight


@on_virtual_time
async def test_unlimited_upload_uses_single_request() -> None:
    peer = FakePeer()
    only_policy = BandwidthLimit(bytes_per_second=1000, classes=("policy", "repair"))
    assert await read_upload(ThrottledUploads(peer, make_limiter(only_policy))) == CONTENT
    assert peer.requests == [(0, None)]


@on_virtual_time
async def test_distant_upload_without_a_limit_starts_within_the_smallest_window() -> None:
    peer = FakePeer()
    reading = asyncio.create_task(read_upload(ThrottledUploads(peer, make_limiter(), lambda _: 0.05)))
    await asyncio.sleep(0.025)
    assert peer.requests[-1][1] == ledbat.MIN_WINDOW_BYTES
    assert await reading == CONTENT


@on_virtual_time
async def test_distant_upload_is_followed_without_a_pause_while_it_grows() -> None:
    class GrowingPeer(FakePeer):
        size_bytes = 0

        async def upload_size(self, remote_upload: RemoteUpload, min_bytes: int) -> int:
            if self.size_bytes == len(CONTENT):
                raise UploadEnded("the upload has ended")
            await asyncio.sleep(0.04)
            self.size_bytes += 100_000
            return self.size_bytes

    assert await read_upload(ThrottledUploads(GrowingPeer(), make_limiter(), lambda _: 0.05)) == CONTENT


@on_virtual_time
async def test_idle_upload_costs_one_slice() -> None:
    peer, limits = FakePeer(CONTENT[:1000]), make_limiter(LIMIT)
    assert await read_upload(ThrottledUploads(peer, limits)) == CONTENT[:1000]
    assert len(peer.requests) == 1


@pytest.mark.parametrize("start", [0, 600_000])
@on_virtual_time
async def test_slices_never_extend_beyond_available_bytes(start: int) -> None:
    """Such slices would wait at idle uploads and could all arrive at once, long after acquiring their bandwidth."""
    peer = FakePeer(CONTENT[:600_000])
    assert await read_upload(ThrottledUploads(peer, make_limiter(LIMIT)), start) == peer.content[start:]
    assert all(stop and stop <= len(peer.content) for _, stop in peer.requests)


@on_virtual_time
async def test_limit_changes_apply_to_running_stream() -> None:
    peer, limits = FakePeer(), make_limiter()
    uploads, data = ThrottledUploads(peer, limits), b""
    for change in ([LIMIT], []):
        async with uploads.stream_upload(UPLOAD, len(data)) as chunks:
            async for chunk in chunks:
                data += chunk
                limits.configure(change, 0)
    assert len(data) < len(CONTENT) / 2
    assert data + await read_upload(uploads, len(data)) == CONTENT
    assert [stop is None for _, stop in peer.requests] == [True, False, True]


@on_virtual_time
async def test_oversized_slice_is_protocol_error() -> None:
    peer = FakePeer()
    peer.surplus = b"more"
    with pytest.raises(PeerProtocolError, match="more bytes of the upload than were requested"):
        await read_upload(ThrottledUploads(peer, make_limiter(LIMIT)))
    assert not peer.in_flight
