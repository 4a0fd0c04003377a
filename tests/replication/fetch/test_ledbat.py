"""Tests that repair traffic uses the link's capacity without building up a queue (LEDBAT, RFC 6817)."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path

import pytest

from consensus.model.names import Digest, StoreId
from consensus.model.parts import PartHasher
from consensus.model.policy import BandwidthLimit
from node.storage.downloads import FilesystemDownloads
from node.storage.filesystem import FilesystemStore
from replication.fetch.ledbat import MAX_REQUESTS, MAX_SLICE_BYTES, MIN_SLICE_BYTES, LedbatWindow
from replication.fetch.scheduler import RangeScheduler
from replication.fetch.sources import BlobRequest, Priority
from replication.fetch.transfer import Transfer
from replication.peers.client import BlobStream
from replication.pieces import Pieces
from tests.support.content import MIB, typed_digest
from tests.support.replication.fetching import AP, EU, FakeConsumer, ZeroSource, bandwidth_limiter
from tests.support.virtual_time import on_virtual_time_with_threads


def simulate_link(
    window: LedbatWindow,
    mbit: float,
    round_trip: float,
    *,
    begin: float = 0.0,
    seconds: float = 30.0,
    later: LedbatWindow | None = None,
) -> tuple[float, float]:
    """Simulate streams that each request one slice after another. Streams that use `later` join at 100 s.

    Return the link utilization and the longest queueing delay in seconds, both over the last 10 s.
    """
    rate, end = mbit * 125_000, begin + seconds
    # Each entry is (finishes at, window, bytes, requested at, first byte at).
    streams = [(begin, window, 0, begin, begin)] * MAX_REQUESTS
    free_at, sent, max_delay = begin, 0, 0.0
    while streams[0][0] < end:
        now, stream_window, count, requested_at, responded_at = streams.pop(0)
        if later and now > 100:
            streams[:0], later = [(now, later, 0, now, now)] * MAX_REQUESTS, None
        if count:
            stream_window.on_response(count, requested_at, responded_at, round(1000 * now))
        first = max(now + round_trip, free_at)
        free_at = first + stream_window.slice_bytes / rate
        streams.append((free_at, stream_window, stream_window.slice_bytes, now, first))
        if now > end - 10:
            sent, max_delay = sent + count, max(max_delay, first - now - round_trip)
    return sent / 10 / rate, max_delay


@pytest.mark.parametrize(("mbit", "round_trip"), [(20, 0.08), (200, 0.08), (200, 0.22), (1000, 0.02)])
def test_window_fills_link_with_low_queueing_delay(mbit: float, round_trip: float) -> None:
    utilization, max_delay = simulate_link(LedbatWindow(), mbit, round_trip)
    assert utilization > 0.85
    assert max_delay < 0.06


def test_window_shrinks_and_regrows_with_available_bandwidth() -> None:
    window = LedbatWindow()
    simulate_link(window, 200, 0.08)
    assert simulate_link(window, 30, 0.08, begin=31)[1] < 0.06
    assert simulate_link(window, 200, 0.08, begin=62)[0] > 0.85


def test_window_recovers_after_base_delay_increases() -> None:
    window = LedbatWindow()
    simulate_link(window, 200, 0.08)
    simulate_link(window, 200, 0.13, begin=31)
    assert window.slice_bytes == MIN_SLICE_BYTES
    assert simulate_link(window, 200, 0.13, begin=62, seconds=330)[0] > 0.85


def test_long_repairs_do_not_mistake_own_queue_for_base_delay() -> None:
    assert simulate_link(LedbatWindow(), 200, 0.08, seconds=1100, later=LedbatWindow())[1] < 0.06


def test_occasional_slow_response_does_not_shrink_window() -> None:
    window = LedbatWindow()
    for number in range(300):
        window.on_response(window.slice_bytes, number / 100 - (0.08 if number % 3 else 0.5), number / 100, 0)
    assert window.slice_bytes == MAX_SLICE_BYTES


def test_small_responses_do_not_change_window() -> None:
    window = LedbatWindow()
    for number in range(300):
        window.on_response(1000, number / 100 - 0.08, number / 100, 0)
    assert window.slice_bytes == LedbatWindow().slice_bytes


def test_non_overlapping_requests_do_not_grow_window() -> None:
    window = LedbatWindow()
    for number in range(300):
        window.on_response(window.slice_bytes, number / 10 - 0.08, number / 10, 0)
    assert window.slice_bytes < 1.1 * MIN_SLICE_BYTES


def test_ledbat_applies_only_to_distant_unlimited_links() -> None:
    limiter, repair = (
        bandwidth_limiter(BandwidthLimit(bytes_per_second=MIB, sources=("eu",))),
        FakeConsumer(Priority.REPAIR),
    )
    assert limiter.ledbat_window(repair, AP, 0.1)
    assert not limiter.ledbat_window(repair, AP, 0.001)
    assert not limiter.ledbat_window(repair, EU, 0.1)


class SlowFirstSource(ZeroSource):
    """A source whose first store, EU, responds so slowly that the blob would take minutes, but never times out."""

    @asynccontextmanager
    async def stream_blob(
        self, store: StoreId, digest: Digest, start: int, stop: int, project: str = ""
    ) -> AsyncIterator[BlobStream]:
        await asyncio.sleep(0.8 if store == EU else 0)
        async with super().stream_blob(store, digest, start, stop) as stream:
            yield stream


@on_virtual_time_with_threads
async def test_repair_switches_away_from_slow_source(tmp_path: Path) -> None:
    store = FilesystemStore.at(tmp_path / "blobs", store_id=StoreId("f" * 32), min_free_bytes=0)
    digest, parts = typed_digest(bytes(8 * MIB)), PartHasher()
    parts.update(bytes(8 * MIB))
    transfer = Transfer(
        BlobRequest(digest, 8 * MIB, (EU, AP), parts.digests(8 * MIB), priority=Priority.REPAIR), SlowFirstSource()
    )
    transfer.max_requests = 2
    with closing(store):
        async with asyncio.timeout(60):
            await transfer.run(store, FilesystemDownloads.open(tmp_path / "downloads", store, incarnation="1"))
    assert transfer.verified
    assert AP in transfer.used_sources


@pytest.mark.parametrize("case", ["repair", "policy", "limited", "on demand"])
@on_virtual_time_with_threads
async def test_only_unlimited_repair_without_readers_uses_ledbat(tmp_path: Path, case: str) -> None:
    store = FilesystemStore.at(tmp_path / "blobs", store_id=StoreId("f" * 32), min_free_bytes=0)
    source, digest = ZeroSource(), typed_digest(bytes(8 * MIB))
    request = BlobRequest(digest, 8 * MIB, (EU,), priority=Priority.POLICY if case == "policy" else Priority.REPAIR)
    limiter = (
        bandwidth_limiter(BandwidthLimit(bytes_per_second=1024 * MIB)) if case == "limited" else bandwidth_limiter()
    )
    with closing(store):
        transfer = Transfer(request, source, limiter=limiter)
        if case == "on demand":
            transfer.subscribe(0, 8 * MIB)
        await transfer.run(store, FilesystemDownloads.open(tmp_path / "downloads", store, incarnation="1"))
    assert transfer.verified
    if case == "repair":
        assert source.requests[0] == MIN_SLICE_BYTES
    else:
        assert set(source.requests) == {MIB}


def test_first_chunk_does_not_trigger_hedged_request() -> None:
    scheduler = RangeScheduler(Pieces(8 * MIB, MIB), [EU], rtt_seconds=lambda _: 0.1, max_requests=1)
    request = scheduler.next([], 100.0)
    assert request
    scheduler.on_bytes(request, MIN_SLICE_BYTES, 100.5)
    assert scheduler.next([], 100.5001) is None
