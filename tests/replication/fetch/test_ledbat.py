"""Tests that background traffic uses the link's capacity without building up a queue (LEDBAT, RFC 6817)."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from dataclasses import replace
from pathlib import Path

import pytest

from consensus.model.names import Digest, StoreId
from consensus.model.parts import PartHasher
from consensus.model.policy import BandwidthLimit
from consensus.system import clock
from node.storage.downloads import FilesystemDownloads
from node.storage.filesystem import FilesystemStore
from replication.fetch.ledbat import (
    MAX_SLICE_BYTES,
    MIN_SLICE_BYTES,
    MIN_WINDOW_BYTES,
    LedbatQueue,
    LedbatWindow,
    PathDelay,
    PullWindow,
)
from replication.fetch.scheduler import RangeScheduler
from replication.fetch.sources import BlobRequest, Priority
from replication.fetch.transfer import Transfer
from replication.peers.client import BlobStream
from replication.peers.messages import NO_REASON, TransferReason
from replication.pieces import Pieces
from tests.support.content import MIB, noise, typed_digest
from tests.support.replication.fetching import (
    AP,
    EU,
    FakeConsumer,
    GatedSource,
    ZeroSource,
    bandwidth_limiter,
    running_fetcher,
    transfers,
)
from tests.support.virtual_time import on_virtual_time, on_virtual_time_with_threads
from tests.support.waiting import until


def simulate_link(
    window: LedbatWindow,
    mbit: float,
    round_trip: float,
    *,
    begin: float = 0.0,
    seconds: float = 30.0,
    later: LedbatWindow | None = None,
) -> tuple[float, float]:
    """Simulate a node that keeps its window full of slices. A node that uses `later` joins at 100 s.

    Return the link utilization and the longest queueing delay in seconds, both over the last third or the last 10 s.
    """
    rate, end, measured_seconds = mbit * 125_000, begin + seconds, min(10, seconds / 3)
    window.in_flight_bytes = 0
    # Each entry is (time, window, bytes, requested at). The last is None for the end of a response.
    events = deque[tuple[float, LedbatWindow, int, float | None]]([(begin, window, 0, None)])
    free_at, sent, max_delay = begin, 0, 0.0
    while events[0][0] < end:
        now, current, count, requested_at = events.popleft()
        if later and now > 100:
            events.appendleft((now, later, 0, None))
            later = None
        if requested_at is None:
            current.in_flight_bytes -= count
        else:
            current.on_response(count, requested_at, now, round(1000 * now))
            if now > end - measured_seconds:
                sent, max_delay = sent + count, max(max_delay, now - requested_at - round_trip)
        while current.has_room(count := current.slice_bytes):
            current.in_flight_bytes += count
            first = max(now + round_trip, free_at)
            free_at = first + count / rate
            events += [(first, current, count, now), (free_at, current, count, None)]
    return sent / measured_seconds / rate, max_delay


@pytest.mark.parametrize(("mbit", "round_trip"), [(20, 0.08), (200, 0.08), (200, 0.22), (1000, 0.02)])
def test_window_fills_link_with_low_queueing_delay(mbit: float, round_trip: float) -> None:
    utilization, max_delay = simulate_link(LedbatWindow(), mbit, round_trip)
    assert utilization > 0.85
    assert max_delay < 0.06


@pytest.mark.parametrize("round_trip", [0.08, 0.22])
def test_window_fills_link_within_twelve_round_trips(round_trip: float) -> None:
    utilization, _ = simulate_link(LedbatWindow(), 200, round_trip, seconds=12 * round_trip)
    assert utilization > 0.85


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


@pytest.mark.e2e
def test_long_repairs_do_not_mistake_own_queue_for_base_delay() -> None:
    assert simulate_link(LedbatWindow(), 200, 0.08, seconds=1100, later=LedbatWindow())[1] < 0.06


def test_occasional_slow_response_does_not_shrink_window() -> None:
    window = LedbatWindow()
    for number in range(300):
        window.in_flight_bytes = window.size_bytes
        window.on_response(window.slice_bytes, number / 100 - (0.08 if number % 3 else 0.5), number / 100, 0)
    assert window.slice_bytes == MAX_SLICE_BYTES


def test_small_responses_do_not_change_window() -> None:
    window = LedbatWindow()
    for number in range(300):
        window.in_flight_bytes = 8000
        window.on_response(1000, number / 100 - 0.08, number / 100, 0)
    assert window.slice_bytes == LedbatWindow().slice_bytes


def test_non_overlapping_requests_do_not_grow_window() -> None:
    window = LedbatWindow()
    for number in range(300):
        window.in_flight_bytes = window.slice_bytes
        window.on_response(window.slice_bytes, number / 10 - 0.08, number / 10, 0)
    assert window.slice_bytes < 1.1 * MIN_SLICE_BYTES


async def simulate_pulls(mbit: float, round_trip: float, seconds: float) -> tuple[float, float]:
    """Run 48 requests through a pull queue. Return the utilization, and the longest queueing delay after 3 s."""
    queue = LedbatQueue(PullWindow())
    rate = mbit * 125_000
    started_at = free_at = clock.monotonic()
    max_delay = 0.0

    async def keep_requesting() -> None:
        nonlocal free_at, max_delay
        while True:
            count = queue.share_bytes(48)
            async with queue.reserve(count) as on_response:
                delay = max(0.0, free_at - clock.monotonic() - round_trip)
                free_at = clock.monotonic() + round_trip + delay + count / rate
                if clock.monotonic() > started_at + 3:
                    max_delay = max(max_delay, delay)
                await asyncio.sleep(round_trip + delay)
                on_response()
                await asyncio.sleep(count / rate)

    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await asyncio.gather(*(keep_requesting() for _ in range(48)))
    return queue.window.finished_bytes / seconds / rate, max_delay


@pytest.mark.parametrize(("mbit", "round_trip"), [(10, 0.15), (10, 0.02), (200, 0.22), (1000, 0.08)])
@on_virtual_time
async def test_pulls_fill_link_with_bounded_queueing_delay(mbit: float, round_trip: float) -> None:
    utilization, max_delay = await simulate_pulls(mbit, round_trip, seconds=10)
    assert utilization > 0.9
    assert max_delay < 0.25


@on_virtual_time
async def test_requests_stop_waiting_when_the_store_is_silent() -> None:
    queue = LedbatQueue(PullWindow())

    async def request() -> None:
        async with queue.reserve(queue.window.size_bytes):
            await asyncio.sleep(5)
            raise TimeoutError

    started_at = clock.monotonic()
    await asyncio.gather(*(request() for _ in range(10)), return_exceptions=True)
    assert clock.monotonic() - started_at < 11


def test_background_traffic_yields_to_the_queue_of_pulls() -> None:
    path = PathDelay()
    PullWindow(path).on_response(MIB, 0.0, 0.15, 0)
    background = LedbatWindow(path)
    for number in range(30):
        background.on_response(MIN_SLICE_BYTES, number, number + 0.25, 0)
    assert background.size_bytes == 2 * MIN_SLICE_BYTES


def test_ledbat_applies_only_to_distant_unlimited_links() -> None:
    limiter, repair = (
        bandwidth_limiter(BandwidthLimit(bytes_per_second=MIB, sources=("eu",))),
        FakeConsumer(Priority.REPAIR),
    )
    assert limiter.ledbat_queue(repair, AP, 0.1)
    assert not limiter.ledbat_queue(repair, AP, 0.001)
    assert not limiter.ledbat_queue(repair, EU, 0.1)


class SlowFirstSource(ZeroSource):
    """A source whose first store, EU, responds so slowly that the blob would take minutes, but never times out."""

    @asynccontextmanager
    async def stream_blob(
        self, store: StoreId, digest: Digest, start: int, stop: int, reason: TransferReason = NO_REASON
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


@pytest.mark.e2e
@pytest.mark.parametrize("case", ["repair", "policy", "prefetch", "part of a pull", "limited", "on demand"])
@on_virtual_time_with_threads
async def test_unlimited_traffic_uses_the_window_of_its_class(tmp_path: Path, case: str) -> None:
    store = FilesystemStore.at(tmp_path / "blobs", store_id=StoreId("f" * 32), min_free_bytes=0)
    source, digest = ZeroSource(), typed_digest(bytes(8 * MIB))
    priorities = {"policy": Priority.POLICY, "prefetch": Priority.PREFETCH, "part of a pull": Priority.PREFETCH}
    priority = priorities.get(case, Priority.REPAIR)
    request = BlobRequest(digest, 8 * MIB, (EU,), priority=priority, is_for_cache=case == "part of a pull")
    limiter = (
        bandwidth_limiter(BandwidthLimit(bytes_per_second=1024 * MIB)) if case == "limited" else bandwidth_limiter()
    )
    with closing(store):
        transfer = Transfer(request, source, limiter=limiter)
        if case == "on demand":
            transfer.subscribe(0, 8 * MIB)
        await transfer.run(store, FilesystemDownloads.open(tmp_path / "downloads", store, incarnation="1"))
    assert transfer.verified
    if case in ("repair", "policy", "prefetch"):
        assert source.requests[0] == MIN_SLICE_BYTES
    elif case == "limited":
        assert set(source.requests) == {MIB}
    else:
        assert source.requests[0] == PullWindow().size_bytes // 8  # The blob has eight spans.


@on_virtual_time_with_threads
async def test_copies_share_one_window_and_a_reader_does_not_wait_for_it(store: FilesystemStore) -> None:
    source = GatedSource()
    first, second = (replace(source.add(noise(MIB, seed)), priority=Priority.POLICY) for seed in "ab")
    async with running_fetcher(store, source) as (fetcher, _):
        fetcher.prefetch([first])
        await until(lambda: source.requests)
        fetcher.prefetch([second])
        await until(lambda: all(transfer.requests_in_flight for transfer in transfers(fetcher)))
        assert source.requests == [(EU, first.digest)] * (MIN_WINDOW_BYTES // MIN_SLICE_BYTES)

        fetcher.subscribe(second, 0, MIB)
        await until(lambda: (EU, second.digest) in source.requests)
        source.open.set()
        await until(lambda: all(store.contains(request.digest) for request in (first, second)))


@on_virtual_time_with_threads
async def test_copy_finishes_while_a_reader_keeps_waiting(store: FilesystemStore) -> None:
    source = GatedSource(stalls_after={AP: 0})
    source.open.set()
    copy = replace(source.add(noise(5 * MIB, "copy")), priority=Priority.POLICY)
    async with running_fetcher(store, source) as (fetcher, _):
        pull = fetcher.subscribe(source.add(b"pulled", AP), 0, 6)
        fetcher.prefetch([copy])
        await until(lambda: store.contains(copy.digest))
        assert pull.transfer.failure is None


@on_virtual_time
async def test_cancelled_requests_leave_the_window_empty() -> None:
    queue = LedbatQueue(LedbatWindow())

    async def request() -> None:
        async with queue.reserve(MIN_WINDOW_BYTES):
            await asyncio.Event().wait()

    tasks = [asyncio.create_task(request()) for _ in range(3)]
    await until(lambda: queue.window.in_flight_bytes)
    for task in (tasks[2], tasks[0], tasks[1]):
        task.cancel()
    await asyncio.wait(tasks)
    assert queue.window.in_flight_bytes == 0
    assert not queue.must_wait(MIN_WINDOW_BYTES)


def test_first_chunk_does_not_trigger_hedged_request() -> None:
    scheduler = RangeScheduler(Pieces(8 * MIB, MIB), [EU], rtt_seconds=lambda _: 0.1, max_requests=1)
    request = scheduler.next([], 100.0)
    assert request
    scheduler.on_bytes(request, MIN_SLICE_BYTES, 100.5)
    assert scheduler.next([], 100.5001) is None


async def test_congested_path_gets_few_large_requests_however_many_transfers_share_it() -> None:
    path = PathDelay()
    queue = LedbatQueue(PullWindow(path))
    async with AsyncExitStack() as requests:
        for _ in range(31):
            await requests.enter_async_context(queue.reserve(MIN_SLICE_BYTES))
        assert queue.share_bytes(1) == queue.window.size_bytes // 32

        for latency in (0.1, 1, 1, 1, 1):
            path.record(latency, wall_ms=0)
        assert queue.share_bytes(1) == queue.window.size_bytes // 4
