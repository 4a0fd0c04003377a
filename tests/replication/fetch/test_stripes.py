"""Tests of fetching small blobs from distant sources in stripes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from unittest.mock import Mock

import pytest

from consensus.model.names import Digest, StoreId
from node.storage.downloads import FilesystemDownloads
from node.storage.filesystem import FilesystemStore
from replication.fetch import stripes
from replication.fetch.fetcher import Fetcher
from replication.fetch.ratelimit import BandwidthConsumer, BandwidthLimiter
from replication.fetch.sources import BlobRequest, Priority
from replication.peers.directory import PeerError
from replication.peers.messages import NO_REASON, RangeResponse, TransferReason
from tests.support.content import MIB, noise, single_chunk
from tests.support.replication.fetching import OTHER, STORE, GatedSource, bandwidth_limiter, follow, until_idle
from tests.support.waiting import until

MAX_STRIPES = 28
CONNECTIONS = 32
TWO_WINDOWS_BYTES = 41_000  # What 10 + 20 segments carry, less the headers.


@dataclass
class DistantSource(GatedSource):
    """A source that records each range, and passes the bytes at the offsets in `faults` through a function once."""

    rtt: float = 0.08
    ranges: list[range] = field(default_factory=list)
    faults: dict[int, Callable[[bytes], bytes]] = field(default_factory=dict)
    in_flight: int = 0

    @asynccontextmanager
    async def stream_blob(
        self, store: StoreId, digest: Digest, start: int, stop: int, reason: TransferReason = NO_REASON
    ) -> AsyncIterator[RangeResponse]:
        self.ranges.append(range(start, stop))
        self.in_flight += 1
        try:
            async with super().stream_blob(store, digest, start, stop) as stream:
                await asyncio.sleep(0.01 if start == 0 else 0)  # The first stripe arrives last.
                if offset := next((offset for offset in self.faults if start <= offset < stop), None):
                    content = self.faults.pop(offset)(self.contents[digest][start:stop])
                    yield stream._replace(chunks=single_chunk(content))
                else:
                    yield stream
        finally:
            self.in_flight -= 1

    def rtt_seconds(self, store: StoreId) -> float:
        return self.rtt

    @property
    def requested_bytes(self) -> int:
        return sum(map(len, self.ranges))


@asynccontextmanager
async def striping_fetcher(
    store: FilesystemStore, source: DistantSource, limiter: BandwidthLimiter | None = None
) -> AsyncIterator[Fetcher]:
    downloads = FilesystemDownloads(store.directory.parent / "downloads", store, incarnation="1")
    fetcher = Fetcher(
        source, store, downloads, observe=lambda _: None, limiter=limiter, max_stripes=lambda _: MAX_STRIPES
    )
    async with asyncio.timeout(20), fetcher:
        yield fetcher


def is_stored(store: FilesystemStore, source: DistantSource, blob: BlobRequest) -> bool:
    return store.path(blob.digest).read_bytes() == source.contents[blob.digest]


@pytest.mark.parametrize("sizes", [[10**6], [MIB + 2000], [250_000] * 4, [700_000, *[50_000] * 5]], ids=str)
async def test_small_image_is_requested_at_once_in_two_windows_per_connection(
    store: FilesystemStore, sizes: list[int]
) -> None:
    source = DistantSource()
    blobs = [source.add(noise(size, f"layer {number}")) for number, size in enumerate((300, *sizes))]
    async with striping_fetcher(store, source) as fetcher:
        fetcher.enqueue(blobs)
        config_reader = asyncio.create_task(follow(fetcher, blobs[0]))
        await until(lambda: source.requested_bytes == 300 + sum(sizes))  # No response has arrived yet.
        assert len(source.ranges) <= CONNECTIONS
        assert max(map(len, source.ranges)) <= TWO_WINDOWS_BYTES
        source.open.set()
        await config_reader
        await until_idle(fetcher)
    assert all(is_stored(store, source, blob) for blob in blobs)


@pytest.mark.parametrize(
    ("size_bytes", "rtt", "priority", "requests"),
    [
        (10**6, 0.01, Priority.PREFETCH, 1),
        (10**6, float("inf"), Priority.PREFETCH, 1),
        (stripes.MIN_STRIPE_BYTES, 0.08, Priority.PREFETCH, 1),
        (5 * MIB, 0.08, Priority.PREFETCH, 5),
        (10**6, 0.08, Priority.POLICY, 1),
    ],
    ids=["near", "unknown distance", "tiny", "large", "copy"],
)
async def test_only_small_distant_blobs_are_striped(
    store: FilesystemStore, size_bytes: int, rtt: float, priority: Priority, requests: int
) -> None:
    source = DistantSource(rtt=rtt)
    async with striping_fetcher(store, source) as fetcher:
        fetcher.enqueue([replace(source.add(noise(size_bytes, "blob")), priority=priority, is_for_cache=True)])
        await until(lambda: source.requested_bytes >= size_bytes)
        assert len(source.ranges) == requests


async def test_copies_do_not_enlarge_the_stripes_of_a_pull(store: FilesystemStore) -> None:
    source = DistantSource()
    async with striping_fetcher(store, source) as fetcher:
        fetcher.enqueue([replace(source.add(noise(3 * MIB, "copy")), priority=Priority.POLICY)])
        await until(lambda: source.requested_bytes == 3 * MIB)
        source.ranges.clear()
        fetcher.subscribe(source.add(noise(10**6, "pulled")), 0, 10**6)
        await until(lambda: source.requested_bytes >= 10**6)
        assert max(map(len, source.ranges)) <= TWO_WINDOWS_BYTES


async def test_stripes_wait_for_the_bandwidth_limit(store: FilesystemStore) -> None:
    source, granted = DistantSource(), [0]

    class Limiter(BandwidthLimiter):
        def _slice_bytes(self, consumer: BandwidthConsumer, store: StoreId) -> int:
            return 256 * 1024

        async def acquire(self, consumer: BandwidthConsumer, store: StoreId, count: int) -> None:
            if granted[0]:
                await asyncio.Event().wait()
            granted[0] = count

    source.open.set()
    async with striping_fetcher(store, source, Limiter()) as fetcher:
        subscription = fetcher.subscribe(source.add(noise(10**6, "limited")), 0, 10**6)
        transfer = subscription.transfer
        await until(lambda: transfer.download and transfer.download.pieces.received_bytes >= 256 * 1024)
        assert source.requested_bytes == granted[0] == 256 * 1024
        assert len(source.ranges) > 1


async def test_rest_after_a_broken_stripe_is_fetched_with_one_request(store: FilesystemStore) -> None:
    source = DistantSource(faults={500_000: lambda content: content[:100]})
    source.open.set()
    blob = source.add(noise(10**6, "broken"))
    async with striping_fetcher(store, source) as fetcher:
        await follow(fetcher, blob)
        await until_idle(fetcher)
    broken = next(each for each in source.ranges if 500_000 in each)
    assert source.ranges[MAX_STRIPES:] == [range(broken.start + 100, 10**6)]
    assert is_stored(store, source, blob)


@pytest.mark.parametrize("fault", [lambda content: bytes(len(content)), lambda content: content + b"x"])
async def test_bad_stripe_is_replaced_from_another_source(
    store: FilesystemStore, fault: Callable[[bytes], bytes]
) -> None:
    source = DistantSource(faults={500_000: fault})
    source.open.set()
    blob = source.add(noise(10**6, "bad"), STORE, OTHER)
    async with striping_fetcher(store, source) as fetcher:
        await follow(fetcher, blob)
        await until_idle(fetcher)
    assert [each for each, _ in source.requests] == [STORE] * MAX_STRIPES + [OTHER]
    assert is_stored(store, source, blob)


async def test_leaving_the_block_cancels_all_stripes() -> None:
    source = DistantSource()
    blob = source.add(noise(100_000, "cancelled"))
    async with stripes.stream_stripes(source, STORE, blob, range(100_000), 10_000):
        await until(lambda: source.in_flight == 10)
    assert source.in_flight == 0


async def test_source_with_another_size_yields_nothing() -> None:
    source = DistantSource()
    source.open.set()
    blob = replace(source.add(noise(100_000, "resized")), size_bytes=90_000)
    async with stripes.stream_stripes(source, STORE, blob, range(90_000), 10_000) as stream:
        with pytest.raises(PeerError, match="size of 100000 bytes"):
            await anext(stream.chunks)


def test_many_blobs_are_not_striped() -> None:
    assert stripes.stripe_size(stripes.MAX_TOTAL_BYTES, MAX_STRIPES) > 0
    assert stripes.stripe_size(stripes.MAX_TOTAL_BYTES + 1, MAX_STRIPES) == 0


@pytest.mark.parametrize(("latency", "is_striped"), [(0.08, True), (0.5, False)])
async def test_backlog_on_a_path_with_a_long_queue_is_not_striped(store: FilesystemStore, latency, is_striped) -> None:
    source = DistantSource()
    limiter = bandwidth_limiter()
    for _ in range(4):
        limiter.link_of(STORE).record_round_trip(latency, 0.08)
    async with striping_fetcher(store, source, limiter) as fetcher:
        fetcher.enqueue([source.add(noise(100_000, "first"))])
        await until(lambda: source.requested_bytes == 100_000)
        assert len(source.ranges) > 1  # The delays may be from before a pause.
        source.ranges.clear()
        fetcher.enqueue([source.add(noise(100_000, "second"))])
        await until(lambda: source.requested_bytes == 100_000)
        assert (len(source.ranges) > 1) == is_striped


async def test_work_for_a_waiting_push_does_not_read_the_state_for_each_transfer(store: FilesystemStore) -> None:
    source = DistantSource()
    blobs = [source.add(noise(100_000, f"layer {number}")) for number in range(8)]
    async with striping_fetcher(store, source) as fetcher:
        fetcher.enqueue(blobs)
        fetcher._max_stripes = max_stripes = Mock(return_value=MAX_STRIPES)
        fetcher.enqueue(blobs[:1])
        assert max_stripes.call_count == 0
        fetcher.subscribe(blobs[0], 0, 1)
        assert max_stripes.call_count == 1
