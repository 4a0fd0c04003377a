"""Tests that planned background fetches yield to on-demand fetches and prefetches, but still complete."""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

import pytest

from consensus.model.names import Digest, StoreId
from consensus.system import clock
from node.storage.filesystem import FilesystemStore
from replication.fetch import fetcher as fetcher_module
from replication.fetch.sources import BlobRequest
from replication.peers.messages import NO_REASON, RangeResponse, TransferReason
from tests.support.replication.fetching import OTHER, STORE, GatedSource, follow, running_fetcher, transfers, until_idle
from tests.support.virtual_time import on_virtual_time_with_threads
from tests.support.waiting import until


@dataclass
class FakeWorkSource:
    """A WorkSource that returns each blob once, and again after a failure, up to `tries` times in total."""

    pending: deque[BlobRequest]
    started: dict[Digest, BlobRequest] = field(default_factory=dict)
    stored: list[Digest] = field(default_factory=list)
    failed: list[Digest] = field(default_factory=list)
    skipped: list[Digest] = field(default_factory=list)
    tries: int = 2

    def next(self) -> BlobRequest | None:
        if not self.pending:
            return None
        request = self.pending.popleft()
        self.started[request.digest] = request
        return request

    def on_finished(self, digest: Digest, *, stored: bool, tried: bool = True) -> None:
        if stored:
            self.stored.append(digest)
        elif not tried:
            self.skipped.append(digest)
        elif digest in self.started:
            self.failed.append(digest)
            if self.failed.count(digest) < self.tries:
                self.pending.append(self.started[digest])


@on_virtual_time_with_threads
async def test_planned_blobs_are_all_fetched_with_bounded_concurrency(store: FilesystemStore) -> None:
    gate = GatedSource()
    work_source = FakeWorkSource(deque(gate.add(b"planned %d" % number) for number in range(20)))
    async with running_fetcher(store, gate, work_source=work_source) as (fetcher, records):
        fetcher.start_background()
        assert fetcher.status.transfers == fetcher_module.BACKGROUND_TRANSFERS
        gate.open.set()
        await until_idle(fetcher)
        assert sorted(work_source.stored) == sorted(gate.contents)
        assert [record.outcome for record in records] == ["stored"] * 20
        fetcher.start_background()
        assert fetcher.status.transfers == 0


@on_virtual_time_with_threads
async def test_planned_transfers_pause_for_prefetch_and_on_demand(store: FilesystemStore) -> None:
    gate = GatedSource()
    planned = [gate.add(b"planned %d" % number) for number in range(4)]
    prefetched = [gate.add(b"ahead %d" % number) for number in range(4)]
    work_source = FakeWorkSource(deque(planned))
    async with running_fetcher(store, gate, work_source=work_source) as (fetcher, _):
        fetcher.start_background()
        fetcher.enqueue(prefetched)
        assert [transfer.blob_request for transfer in transfers(fetcher)] == [*planned[:2], *prefetched[:2]]
        assert [transfer.max_requests for transfer in transfers(fetcher)] == [0, 0, 16, 16]  # the first two pause
        on_demand = asyncio.create_task(follow(fetcher, planned[1]))
        await asyncio.sleep(0)
        assert [transfer.max_requests for transfer in transfers(fetcher)][:4] == [0, 16, 1, 1]
        gate.open.set()
        await on_demand
        await until_idle(fetcher)
        assert {*work_source.stored} == {*gate.contents}


@on_virtual_time_with_threads
async def test_planned_transfers_are_suspended_at_limit_and_resumed(
    store: FilesystemStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fetcher_module, "MAX_TRANSFERS", 2)
    gate = GatedSource()
    planned = [gate.add(b"planned %d" % number) for number in range(2)]
    work_source = FakeWorkSource(deque(planned))
    async with running_fetcher(store, gate, work_source=work_source) as (fetcher, records):
        fetcher.start_background()
        fetcher.enqueue([gate.add(b"ahead %d" % number) for number in range(2)])
        on_demand = [asyncio.create_task(follow(fetcher, gate.add(b"on demand %d" % number))) for number in range(2)]
        await asyncio.sleep(0)
        assert not {*planned} & {transfer.blob_request for transfer in transfers(fetcher)}
        assert not work_source.failed
        gate.open.set()
        await asyncio.gather(*on_demand)
        await until_idle(fetcher)
        assert {*work_source.stored} == {*gate.contents}
        assert [record.outcome for record in records].count("suspended") == 2


@on_virtual_time_with_threads
async def test_missing_blobs_are_reported_and_others_are_fetched(store: FilesystemStore) -> None:
    gate = GatedSource(empty={OTHER})
    gate.open.set()
    lost, unavailable, available = gate.add(b"lost", OTHER), gate.add(b"nowhere"), gate.add(b"fine")
    work_source = FakeWorkSource(
        deque([lost, BlobRequest(unavailable.digest, unavailable.size_bytes, ()), available]), tries=1
    )
    async with running_fetcher(store, gate, work_source=work_source) as (fetcher, _):
        fetcher.start_background()
        await until_idle(fetcher)
    assert {*work_source.failed} == {lost.digest, unavailable.digest}
    assert work_source.stored == [available.digest]


@dataclass
class SlowOtherSource(GatedSource):
    """A source whose store OTHER can be set to hang or to be unreachable."""

    slow: bool = True
    other_unreachable: bool = False

    @asynccontextmanager
    async def stream_blob(
        self, store: StoreId, digest: Digest, start: int, stop: int, reason: TransferReason = NO_REASON
    ) -> AsyncIterator[RangeResponse]:
        if store == OTHER and self.slow:
            self.requests.append((store, digest))
            await asyncio.Event().wait()
        async with super().stream_blob(store, digest, start, stop) as part:
            yield part

    def rtt_seconds(self, store: StoreId) -> float:
        return math.inf if store == OTHER and self.other_unreachable else super().rtt_seconds(store)


@on_virtual_time_with_threads
async def test_slow_transfers_give_up_their_slots(store: FilesystemStore, monkeypatch: pytest.MonkeyPatch) -> None:
    gate = SlowOtherSource()
    gate.open.set()
    slow = [gate.add(b"slow %d" % number, OTHER) for number in range(20)]
    available = [gate.add(b"fine %d" % number) for number in range(5)]
    work_source = FakeWorkSource(deque([*slow[:2], *available, *slow[2:]]), tries=99)
    async with running_fetcher(store, gate, work_source=work_source) as (fetcher, _):
        fetcher.start_background()
        await asyncio.sleep(0)
        fetcher.start_background()
        assert [transfer.blob_request for transfer in transfers(fetcher)] == slow[:2]
        monkeypatch.setattr(fetcher_module, "SLOW_SECONDS", 0.0)
        fetcher.start_background()
        await until(lambda: len(work_source.stored) >= len(available))
        assert [transfer.blob_request for transfer in transfers(fetcher)] == slow[
            : fetcher_module.MAX_BACKGROUND_TRANSFERS
        ]
        request_limits = [transfer.max_requests for transfer in transfers(fetcher)]
        assert all(request_limits)
        assert sum(request_limits) <= fetcher_module.MAX_TOTAL_REQUESTS
        monkeypatch.setattr(fetcher_module, "TIME_SLICE_SECONDS", 0.0)
        monkeypatch.setattr(fetcher_module, "SLOW_SECONDS", 10.0)
        for transfer in transfers(fetcher):
            transfer.started_at -= 10.0
        work_source.pending.appendleft(urgent := gate.add(b"urgent"))
        fetcher.start_background()
        await until(lambda: urgent.digest in work_source.stored)
        assert fetcher._deferred[0][1].digest == slow[0].digest  # This transfer had been running the longest.
        assert not work_source.failed


@on_virtual_time_with_threads
async def test_deferred_transfer_resumes_before_its_download_expires(
    store: FilesystemStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fetcher_module, "SLOW_SECONDS", 0.0)
    monkeypatch.setattr(fetcher_module, "MAX_DEFERRED", 4)
    gate = SlowOtherSource()
    large = [gate.add(b"large %d" % number, OTHER) for number in range(40)]
    work_source = FakeWorkSource(deque(large), tries=1)

    async def started_after(seconds: float) -> list[BlobRequest]:
        """Schedule background work as if `seconds` had passed, and return the requests that were started."""
        now = clock.monotonic() + seconds
        before = [transfer.blob_request for transfer in transfers(fetcher)]
        with monkeypatch.context() as patch:
            patch.setattr(clock, "monotonic", lambda: now)
            fetcher.start_background()
        await asyncio.sleep(0)
        return [transfer.blob_request for transfer in transfers(fetcher) if transfer.blob_request not in before]

    async with running_fetcher(store, gate, work_source=work_source) as (fetcher, _):
        fetcher.start_background()
        assert await started_after(fetcher_module.TIME_SLICE_SECONDS) == large[8:16]
        assert work_source.failed == [request.digest for request in large[4:8]]
        assert (await started_after(fetcher_module.DEFER_SECONDS + fetcher_module.TIME_SLICE_SECONDS))[:4] == large[:4]


@on_virtual_time_with_threads
async def test_planned_and_prefetch_transfers_are_bounded_separately(
    store: FilesystemStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fetcher_module, "SLOW_SECONDS", 0.0)
    gate = SlowOtherSource()
    gate.open.set()
    work_source = FakeWorkSource(deque(gate.add(b"planned %d" % number, OTHER) for number in range(40)), tries=99)
    async with running_fetcher(store, gate, work_source=work_source) as (fetcher, _):
        fetcher.enqueue(
            [gate.add(b"left %d" % number, OTHER) for number in range(fetcher_module.MAX_BACKGROUND_TRANSFERS)]
        )
        for _ in range(5):
            for transfer in transfers(fetcher):
                transfer.started_at -= 2 * fetcher_module.TIME_SLICE_SECONDS
            await asyncio.sleep(0)
            fetcher.start_background()
            assert len(transfers(fetcher)) == 2 * fetcher_module.MAX_BACKGROUND_TRANSFERS
            assert len(fetcher._planned & {*transfers(fetcher)}) == fetcher_module.MAX_BACKGROUND_TRANSFERS


@on_virtual_time_with_threads
async def test_blobs_with_only_unreachable_sources_are_skipped(store: FilesystemStore) -> None:
    gate = SlowOtherSource(other_unreachable=True)
    gate.open.set()
    unavailable = [gate.add(b"nowhere %d" % number, OTHER) for number in range(100)]
    available = [gate.add(b"fine"), gate.add(b"both", OTHER, STORE)]
    work_source = FakeWorkSource(deque([*unavailable, *available]), tries=1)
    async with running_fetcher(store, gate, work_source=work_source) as (fetcher, _):
        fetcher.start_background()
        assert work_source.skipped == [request.digest for request in unavailable]
        await until_idle(fetcher)
        assert {*work_source.stored} == {request.digest for request in available}
