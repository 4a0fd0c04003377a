"""Tests that bandwidth limits are enforced, and that higher priorities are served first."""

from __future__ import annotations

import asyncio
from contextlib import closing
from itertools import pairwise
from pathlib import Path

import pytest

from consensus.model.names import StoreId
from consensus.model.policy import MIN_BYTES_PER_SECOND, BandwidthLimit
from consensus.system import clock
from node.storage.downloads import FilesystemDownloads
from node.storage.filesystem import FilesystemStore
from replication.fetch.ratelimit import BORROW_SECONDS, CATCH_UP_SECONDS, UNLIMITED, BandwidthLimiter, Bucket
from replication.fetch.sources import BlobRequest, Priority
from replication.fetch.transfer import Transfer
from tests.support.content import MIB, typed_digest
from tests.support.replication.fetching import AP, EU, FakeConsumer, ZeroSource, bandwidth_limiter
from tests.support.virtual_time import on_virtual_time, on_virtual_time_with_threads


async def time_acquires(
    *requests: tuple[BandwidthLimiter, StoreId, int], priority: Priority = Priority.POLICY
) -> float:
    started_at = clock.monotonic()
    await asyncio.gather(*(each.acquire(FakeConsumer(priority), store, count) for each, store, count in requests))
    return clock.monotonic() - started_at


@on_virtual_time
async def test_transfers_on_one_link_share_its_limit() -> None:
    limiter = bandwidth_limiter(BandwidthLimit(bytes_per_second=MIB, sources=("eu",)))
    assert await time_acquires(*[(limiter, EU, MIB // 8)] * 5) > 0.4


@on_virtual_time
async def test_on_demand_traffic_borrows_bandwidth(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("replication.fetch.ratelimit.BORROW_SECONDS", 10)
    limiter = bandwidth_limiter(BandwidthLimit(bytes_per_second=MIB))
    await time_acquires((limiter, EU, 5 * MIB), priority=Priority.ON_DEMAND)
    assert await time_acquires((limiter, EU, 10), priority=Priority.ON_DEMAND) < 3


@on_virtual_time
async def test_background_traffic_repays_borrowed_bandwidth() -> None:
    limiter, started_at = bandwidth_limiter(BandwidthLimit(bytes_per_second=MIB)), clock.monotonic()
    await time_acquires(*[(limiter, EU, MIB // 5)] * 5, priority=Priority.ON_DEMAND)
    assert clock.monotonic() - started_at > 0.5
    await time_acquires((limiter, AP, 10))
    assert clock.monotonic() - started_at > 0.9


@pytest.mark.parametrize("rate", [MIN_BYTES_PER_SECOND, 750_000, 2_500_000, 125_000_000])
async def test_slice_takes_tens_of_milliseconds(rate: int) -> None:
    """Short slices delay other traffic very little, and keep any ten-second window within 5% of the limit."""
    limiter = bandwidth_limiter(BandwidthLimit(bytes_per_second=rate))
    slice_seconds = limiter.max_slice_bytes(FakeConsumer(Priority.REPAIR), EU) / rate
    assert 0.03 < slice_seconds < 0.07
    assert slice_seconds < BORROW_SECONDS
    assert (slice_seconds + BORROW_SECONDS + CATCH_UP_SECONDS) / 10 < 0.03  # The rest is left for protocol headers.


@pytest.mark.parametrize(
    ("limit", "hour"),
    [
        (BandwidthLimit(bytes_per_second=MIN_BYTES_PER_SECOND, sources=("ap",)), 0),
        (BandwidthLimit(bytes_per_second=MIN_BYTES_PER_SECOND, targets=("eu", "ap")), 0),
        (BandwidthLimit(bytes_per_second=MIN_BYTES_PER_SECOND, hours=(8, 20)), 20),
        (BandwidthLimit(bytes_per_second=MIN_BYTES_PER_SECOND, hours=(22, 6)), 6),
        (BandwidthLimit(bytes_per_second=MIN_BYTES_PER_SECOND, classes=("demand", "repair")), 0),
    ],
    ids=["other source", "other target", "daytime only", "nighttime only", "other classes"],
)
@on_virtual_time
async def test_limit_does_not_apply_to_unmatched_traffic(limit: BandwidthLimit, hour: int) -> None:
    limiter = bandwidth_limiter(limit, hour=hour)
    assert limiter.max_slice_bytes(FakeConsumer(Priority.POLICY), EU) == UNLIMITED
    assert await time_acquires((limiter, EU, 100 * MIB)) < 10  # It would take minutes under the limit.


@on_virtual_time
async def test_store_in_unknown_region_is_subject_to_all_limits() -> None:
    limiter = BandwidthLimiter("us", lambda _: None)
    limiter.configure([BandwidthLimit(bytes_per_second=MIB, sources=("eu",))], 0)
    assert await time_acquires((limiter, EU, MIB // 2)) > 0.3


@on_virtual_time
async def test_priority_increase_releases_waiter_from_background_limit() -> None:
    limiter, consumer = (
        bandwidth_limiter(BandwidthLimit(bytes_per_second=MIN_BYTES_PER_SECOND, classes=("policy", "repair"))),
        FakeConsumer(Priority.REPAIR),
    )
    waiting = asyncio.create_task(limiter.acquire(consumer, EU, 100 * MIB))
    await asyncio.sleep(0.2)
    assert not waiting.done()
    consumer.priority = Priority.ON_DEMAND
    async with asyncio.timeout(20):
        await waiting


@pytest.mark.parametrize(
    ("hours", "active_hours"),
    [(None, {*range(24)}), ((8, 10), {8, 9}), ((22, 1), {22, 23, 0}), ((0, 24), {*range(24)}), ((5, 5), {*range(24)})],
)
def test_limit_applies_only_during_its_hours(hours: tuple[int, int] | None, active_hours: set[int]) -> None:
    limit = BandwidthLimit(bytes_per_second=MIN_BYTES_PER_SECOND, hours=hours)
    assert {hour for hour in range(24) if limit.applies_at(hour)} == active_hours


@on_virtual_time
async def test_higher_priority_overtakes_earlier_waiters() -> None:
    bucket, order = Bucket(MIB), list[str]()

    async def acquire(name: str, consumer: FakeConsumer) -> None:
        await bucket.acquire(consumer, bucket.slice_bytes)
        order.append(name)

    promoted = FakeConsumer(Priority.REPAIR)
    async with asyncio.TaskGroup() as group:
        group.create_task(acquire("first", FakeConsumer(Priority.REPAIR)))
        await asyncio.sleep(0.02)
        group.create_task(acquire("repair", FakeConsumer(Priority.REPAIR)))
        group.create_task(acquire("policy", FakeConsumer(Priority.POLICY)))
        group.create_task(acquire("promoted", promoted))
        promoted.priority = Priority.ON_DEMAND
        await acquire("on demand", FakeConsumer(Priority.ON_DEMAND))
    assert order[0] == "first"
    assert {*order[1:3]} == {"promoted", "on demand"}
    assert order[3:] == ["policy", "repair"]


@on_virtual_time
async def test_on_demand_traffic_does_not_starve_repair() -> None:
    bucket, granted = Bucket(1024 * MIB), 0
    repair = asyncio.create_task(bucket.acquire(FakeConsumer(Priority.REPAIR), 1000))

    async def pull() -> None:
        nonlocal granted
        while not repair.done() and granted < 1000:
            await bucket.acquire(FakeConsumer(Priority.ON_DEMAND), 1000)
            granted += 1

    bucket._free_at = clock.monotonic() + 0.2  # Let the pulls queue up before the repair is served.
    await asyncio.gather(*(pull() for _ in range(4)))
    assert repair.done()
    assert granted < 50


@on_virtual_time
async def test_starved_waiters_are_served_one_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("replication.fetch.ratelimit.MAX_OVERTAKEN_FACTOR", 4)
    bucket, granted = Bucket(16 * MIB), list[Priority]()

    async def acquire(priority: Priority) -> None:
        await bucket.acquire(FakeConsumer(priority), MIB)
        if granted.count(Priority.REPAIR) < 4:  # Record only while the pulls are running.
            granted.append(priority)

    async def pull() -> None:
        while granted.count(Priority.REPAIR) < 4:
            await acquire(Priority.ON_DEMAND)

    repairs = [asyncio.create_task(acquire(Priority.REPAIR)) for _ in range(32)]
    await asyncio.gather(*(pull() for _ in range(3)))
    for repair in repairs:
        repair.cancel()
    await asyncio.gather(*repairs, return_exceptions=True)
    assert (Priority.REPAIR, Priority.REPAIR) not in pairwise(granted)


@on_virtual_time
async def test_cancelled_waiters_use_no_bandwidth() -> None:
    bucket = Bucket(MIN_BYTES_PER_SECOND)
    cancelled = [asyncio.create_task(bucket.acquire(FakeConsumer(Priority.REPAIR), 1024 * MIB)) for _ in range(9)]
    await asyncio.sleep(0)
    for each in cancelled:
        each.cancel()
    await asyncio.gather(*cancelled, return_exceptions=True)
    assert bucket._free_at == 0
    async with asyncio.timeout(10):
        await bucket.acquire(FakeConsumer(Priority.REPAIR), MIN_BYTES_PER_SECOND)


@on_virtual_time
async def test_removing_limit_releases_waiters() -> None:
    limiter = bandwidth_limiter(BandwidthLimit(bytes_per_second=MIN_BYTES_PER_SECOND))
    waiting = asyncio.create_task(limiter.acquire(FakeConsumer(Priority.POLICY), EU, 1000 * MIN_BYTES_PER_SECOND))
    await asyncio.sleep(0.2)
    assert not waiting.done()
    limiter.configure((), 0)
    async with asyncio.timeout(20):
        await waiting


@on_virtual_time
async def test_waiters_switch_to_changed_limit() -> None:
    limiter = bandwidth_limiter(BandwidthLimit(bytes_per_second=MIB))
    waiting = asyncio.create_task(time_acquires(*[(limiter, EU, MIB // 16)] * 10))
    await asyncio.sleep(0.01)
    limiter.configure([BandwidthLimit(bytes_per_second=MIB // 2)], 0)
    assert await waiting > 0.9


@on_virtual_time
async def test_unchanged_limit_keeps_state_across_reconfiguration() -> None:
    limit, started_at = BandwidthLimit(bytes_per_second=MIB), clock.monotonic()
    limiter = bandwidth_limiter(limit)
    for _ in range(10):
        await time_acquires((limiter, EU, MIB // 16))
        limiter.configure((BandwidthLimit(bytes_per_second=1024 * MIB), BandwidthLimit(bytes_per_second=MIB)), 0)
    assert clock.monotonic() - started_at > 0.5
    limiter.configure((), 0)
    assert await time_acquires((limiter, EU, 1 << 40)) < 10


@on_virtual_time_with_threads
async def test_large_spans_are_requested_in_slices(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("replication.fetch.transfer.MAX_SPANS", 1)
    store = FilesystemStore.at(tmp_path / "blobs", store_id=StoreId("f" * 32), min_free_bytes=0)
    source, digest = ZeroSource(), typed_digest(bytes(8 * MIB))
    with closing(store):
        transfer = Transfer(
            BlobRequest(digest, 8 * MIB, (EU,)),
            source,
            limiter=bandwidth_limiter(BandwidthLimit(bytes_per_second=16 * MIB)),
        )
        started_at = clock.monotonic()
        await transfer.run(store, FilesystemDownloads(tmp_path / "downloads", store, incarnation="1"))
    assert transfer.verified
    assert source.requests == [MIB] * 8
    assert clock.monotonic() - started_at > 0.3
