"""Tests for the fetch statistics in the replicator's report."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from consensus.model.names import Digest
from consensus.system import clock
from node.storage.filesystem import FilesystemStore
from replication.fetch.fetcher import Fetcher
from replication.fetch.sources import BlobLost, BlobRequest, SourcesUnreachable
from replication.fetch.stats import FetchStats, RateMeter
from replication.reports import MAX_FAILURES, MAX_LAG_SAMPLES, RATE_SECONDS, MemberReport, ReplicatorReport
from tests.support.replication.fetching import OTHER, STORE, GatedSource, follow, running_fetcher, until_idle
from tests.support.virtual_time import on_virtual_time_with_threads
from tests.support.waiting import until

NOW_MS = 1_800_000_000_000


def digest(number: int) -> Digest:
    return Digest("sha256", f"{number:064x}")


def report(fetcher: Fetcher) -> ReplicatorReport:
    return fetcher.report(7, [MemberReport(member="eu", region="eu", store=STORE)])


def test_rate_covers_only_recent_seconds() -> None:
    meter = RateMeter(100.0)
    assert meter.rate == 0
    meter.sample(102.0, 2000)
    assert meter.rate == 1000
    for second in range(3, 60):
        meter.sample(100.0 + second, 2000)
    assert meter.rate == 0
    assert len(meter._samples) <= RATE_SECONDS + 2


def test_frequent_sampling_keeps_rate_accurate_and_memory_bounded() -> None:
    meter = RateMeter(0.0)
    for number in range(1, 10001):
        meter.sample(number / 1000, number)
    assert meter.rate == pytest.approx(1000, rel=0.1)
    assert len(meter._samples) < 60


def test_failures_are_bounded_and_listed_newest_first(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(clock, "wall_ms", lambda: NOW_MS)
    stats = FetchStats()
    for number in range(2 * MAX_FAILURES):
        stats.record_failure(digest(number), SourcesUnreachable("x" * 10000))
    stats.record_failure(digest(2 * MAX_FAILURES - 5), BlobLost("gone"))
    result = stats.report((), pid=1, waiting=(), members=())
    assert len(result.failures) == MAX_FAILURES
    first, second, *_ = result.failures
    assert (first.digest, first.cause, first.reason, first.attempts) == (str(digest(95)), "BlobLost", "gone", 2)
    assert first.at_ms == NOW_MS
    assert (second.digest, len(second.reason)) == (str(digest(99)), 300)
    assert result.totals.failed == {"SourcesUnreachable": 100, "BlobLost": 1}


def test_lag_percentiles_cover_only_recent_blobs(monkeypatch):
    stats = FetchStats()

    def store_after(seconds):
        monkeypatch.setattr(clock, "cluster_ms", lambda: 1 + 1000 * seconds)
        stats.record_stored(BlobRequest(digest(0), 1, (), pushed_ms=1, needed_ms=1))

    def lag() -> tuple[object, ...]:
        result = stats.report((), pid=1, waiting=(), members=()).lag
        return (result.count, result.p50_seconds, result.p99_seconds)

    assert lag() == (0, None, None)
    stats.record_stored(BlobRequest(digest(0), 1, ()))
    assert lag() == (0, None, None)
    store_after(3)
    assert lag() == (1, 3.0, 3.0)
    for number in range(2 * MAX_LAG_SAMPLES):
        store_after(number)
    assert lag() == (MAX_LAG_SAMPLES, 1500.0, 1990.0)


@on_virtual_time_with_threads
async def test_report_shows_running_and_finished_transfers(
    store: FilesystemStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(clock, "wall_ms", lambda: NOW_MS)
    gate = GatedSource()
    async with running_fetcher(store, gate) as (fetcher, records):
        request = replace(gate.add(b"x" * 100_000, STORE), pushed_ms=clock.wall_ms() - 5000, needed_ms=0)
        prefetched = [gate.add(b"ahead %d" % number, OTHER) for number in range(4)]
        reader = asyncio.create_task(follow(fetcher, request))
        await asyncio.sleep(0)
        fetcher.enqueue(prefetched)
        await until(lambda: report(fetcher).transfers[0].sources)
        result = report(fetcher)
        first = result.transfers[0]
        assert (result.pid, result.totals.misses, result.totals.stored) == (7, 1, 0)
        assert (first.digest, first.size_bytes, first.received_bytes, first.readers) == (
            str(request.digest),
            100_000,
            0,
            1,
        )
        assert [(source.member, source.requests) for source in first.sources] == [("eu", 1)]
        assert list(result.waiting) == [str(each.digest) for each in prefetched[2:]]
        gate.open.set()
        await reader
        await until(lambda: not fetcher.status.transfers)
        result = report(fetcher)
        assert (result.totals.stored, result.totals.received_bytes) == (5, 100_000 + 4 * 7)
        assert (result.transfers, result.waiting, result.failures) == ((), (), ())
        assert result.lag.count == 1  # The other blobs have no push time.
        lags = [record.lag_seconds for record in records if record.lag_seconds is not None]
        assert lags == [5]


@on_virtual_time_with_threads
async def test_clock_skew_does_not_make_lag_negative(store: FilesystemStore) -> None:
    gate = GatedSource()
    gate.open.set()
    async with running_fetcher(store, gate) as (fetcher, records):
        await follow(fetcher, replace(gate.add(b"x"), pushed_ms=clock.wall_ms() + 3_600_000))
        await until_idle(fetcher)
        assert [record.lag_seconds for record in records] == [0]


@on_virtual_time_with_threads
async def test_report_lists_failure_with_cause_and_attempts(store: FilesystemStore) -> None:
    gate = GatedSource()
    gate.open.set()
    async with running_fetcher(store, gate) as (fetcher, _):
        request = gate.add(b"lost", STORE, OTHER)
        gate.contents.clear()
        for _ in range(2):
            with pytest.raises(BlobLost):
                await follow(fetcher, request)
        result = report(fetcher)
        assert (result.totals.misses, result.totals.failed) == (2, {"BlobLost": 2})
        (failure,) = result.failures
        assert (failure.digest, failure.cause, failure.attempts) == (str(request.digest), "BlobLost", 2)
        assert "missing from every store" in failure.reason
