"""Tests for the fetcher's limits, priorities and choice of sources. The source is fake, and the store is real."""

from __future__ import annotations

import asyncio
import os
from contextlib import aclosing, suppress
from dataclasses import replace

import pytest

from consensus.model.names import StoreId
from node.storage.filesystem import FilesystemStore
from replication.copies.receiving import fetch_copies
from replication.fetch import fetcher as fetcher_module
from replication.fetch import scheduler
from replication.fetch.fetcher import MAX_TRANSFERS
from replication.fetch.sources import (
    BlobLost,
    BlobRequest,
    SourcesUnreachable,
    TooManyTransfers,
    TransferAborted,
    TransferCorrupt,
)
from replication.peers.messages import TransferCause, TransferReason
from replication.stores import StoreFailed, StoreUnavailable
from tests.support.content import noise
from tests.support.gateway.traces import PARENT_ID, TRACEPARENT, recorded_spans
from tests.support.replication.fetching import (
    OTHER,
    PIECE,
    STORE,
    FakeCacheIndex,
    GatedSource,
    follow,
    running_fetcher,
    transfers,
    until_idle,
)
from tests.support.virtual_time import on_virtual_time_with_threads
from tests.support.waiting import until

pytestmark = pytest.mark.usefixtures("small_parts")


@on_virtual_time_with_threads
async def test_blobs_wait_for_a_slot_and_only_a_full_queue_refuses(
    store: FilesystemStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fetcher_module, "MAX_TRANSFERS", 3)  # One project gets two thirds of each limit.
    monkeypatch.setattr(fetcher_module, "MAX_SUBSCRIPTIONS", 9)
    gate = GatedSource()
    async with running_fetcher(store, gate) as (fetcher, records):
        requests = [gate.add(b"%d" % number) for number in range(5)]
        readers = [asyncio.create_task(follow(fetcher, request)) for request in (*requests, requests[4])]
        await asyncio.sleep(0)
        assert [transfer.blob_request for transfer in transfers(fetcher)] == requests[:2]
        with pytest.raises(TooManyTransfers, match="6 requests"):
            await follow(fetcher, requests[0])

        for reader in (readers[2], readers[4], readers[0]):
            reader.cancel()
        await asyncio.sleep(0)
        started = [transfer.blob_request for transfer in transfers(fetcher)]
        assert started == [requests[0], requests[1], requests[3]]  # The abandoned transfer continues.

        gate.open.set()
        await asyncio.gather(readers[1], readers[3], readers[5])
        await until_idle(fetcher)
        assert [store.contains(request.digest) for request in requests] == [True, True, False, True, True]
        assert (len(records), fetcher.status.subscriptions) == (4, 0)


@on_virtual_time_with_threads
async def test_stopping_fails_the_queued_blobs_without_starting_them(
    store: FilesystemStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fetcher_module, "MAX_TRANSFERS", 1)
    gate = GatedSource()
    async with running_fetcher(store, gate) as (fetcher, _):
        readers = [asyncio.create_task(follow(fetcher, gate.add(b"%d" % number))) for number in range(3)]
        await until(lambda: gate.requests)

    failures = await asyncio.gather(*readers, return_exceptions=True)
    assert [type(failure) for failure in failures] == [TransferAborted] * 3
    assert not transfers(fetcher)


@on_virtual_time_with_threads
async def test_on_demand_fetch_takes_priority_over_prefetch(
    store: FilesystemStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fetcher_module, "MAX_PREFETCH_QUEUE", 32)
    gate = GatedSource()
    async with running_fetcher(store, gate) as (fetcher, records):
        prefetched = [gate.add(b"prefetched %d" % number) for number in range(2 * fetcher_module.MAX_PREFETCH_QUEUE)]
        fetcher.enqueue(prefetched)
        assert fetcher.status.transfers == fetcher_module.BACKGROUND_TRANSFERS
        assert fetcher.status.waiting <= fetcher_module.MAX_PREFETCH_QUEUE
        assert {transfer.max_requests for transfer in transfers(fetcher)} == {16}
        on_demand = asyncio.create_task(follow(fetcher, gate.add(b"on demand")))
        await asyncio.sleep(0)
        assert [transfer.max_requests for transfer in transfers(fetcher)] == [1, 1, 16]
        late = asyncio.create_task(follow(fetcher, prefetched[1]))
        await asyncio.sleep(0)
        assert [transfer.max_requests for transfer in transfers(fetcher)] == [1, 16, 16]
        fetcher.enqueue(prefetched[:10])
        assert fetcher.status.waiting <= fetcher_module.MAX_PREFETCH_QUEUE
        gate.open.set()
        await asyncio.gather(on_demand, late)
        await until(lambda: not fetcher.status.transfers)
        assert len(records) >= fetcher_module.MAX_PREFETCH_QUEUE
        assert len(gate.requests) == len(set(gate.requests))
        before = len(records)
        fetcher.enqueue(prefetched[:10])
        await until(lambda: not fetcher.status.transfers)
        assert len(records) == before  # These blobs are already stored.


@pytest.mark.parametrize("size", [1, 70_000, PIECE + 1, 5 * PIECE + 77])
@on_virtual_time_with_threads
async def test_corrupt_source_is_replaced_without_failing_reader(
    store: FilesystemStore, size: int, caplog: pytest.LogCaptureFixture
) -> None:
    gate = GatedSource(corrupt={STORE})
    gate.open.set()
    async with running_fetcher(store, gate) as (fetcher, records):
        request = gate.add(noise(size), STORE, OTHER)
        await follow(fetcher, request)
        await until_idle(fetcher)
        assert await store.stat(request.digest) == request.size_bytes
        assert [record.outcome for record in records] == ["stored"]
        assert records[0].source_errors["bad_response"] >= 1
        assert caplog.records[-1].msg == "peer_digest_mismatch"
        assert caplog.records[-1].__dict__["stores"] == [STORE]


@pytest.mark.parametrize("size", [70_000, 5 * PIECE])
@on_virtual_time_with_threads
async def test_corrupt_sole_source_is_blocked_temporarily(store: FilesystemStore, size: int) -> None:
    gate = GatedSource(corrupt={STORE})
    gate.open.set()
    async with running_fetcher(store, gate) as (fetcher, _):
        request = gate.add(noise(size))
        with pytest.raises(TransferCorrupt):
            await follow(fetcher, request)
        await until_idle(fetcher)
        request_count = len(gate.requests)
        with pytest.raises(SourcesUnreachable, match="corrupt data"):
            await follow(fetcher, request)
        assert len(gate.requests) == request_count


@pytest.mark.parametrize("corrupt_stores", [set(), {STORE}])
@on_virtual_time_with_threads
async def test_part_digests_are_discarded_if_every_source_contradicts_them(
    store: FilesystemStore, corrupt_stores: set[StoreId]
) -> None:
    gate = GatedSource(corrupt=corrupt_stores)
    gate.open.set()
    async with running_fetcher(store, gate) as (fetcher, records):
        request = gate.add(noise(5 * PIECE), STORE, OTHER)
        wrong_parts = replace(request, parts=request.parts[:-16] + bytes(16))
        for _ in range(1 + len(corrupt_stores)):  # Only the digest of the whole blob reveals the corrupt source.
            with suppress(TransferCorrupt):
                await follow(fetcher, wrong_parts)
            await until_idle(fetcher)
        assert await store.stat(request.digest) == request.size_bytes
        assert [record.outcome for record in records] == ["transfer_corrupt"] * len(corrupt_stores) + ["stored"]


@on_virtual_time_with_threads
async def test_corrupt_part_from_two_sources_is_refetched_from_one(
    store: FilesystemStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The corrupt source sends a wrong beginning for each requested part, and then stalls."""
    monkeypatch.setattr(scheduler, "SILENCE_SECONDS", 0.1)
    gate = GatedSource(corrupt={STORE}, corrupt_from=PIECE, stalls_after={STORE: PIECE - 1000})
    gate.open.set()
    async with running_fetcher(store, gate) as (fetcher, records):
        request = gate.add(noise(4 * PIECE), STORE, OTHER)
        await asyncio.wait_for(follow(fetcher, request), 10)
        await until_idle(fetcher)
        assert [record.outcome for record in records] == ["stored"]
        assert "bad_response" not in records[0].source_errors  # The corruption cannot be attributed to either source.


@on_virtual_time_with_threads
async def test_blob_missing_from_every_store_is_reported_lost(
    store: FilesystemStore, caplog: pytest.LogCaptureFixture
) -> None:
    gate = GatedSource()
    gate.open.set()
    async with running_fetcher(store, gate) as (fetcher, _):
        request = gate.add(b"lost", STORE, OTHER)
        gate.contents.clear()
        with pytest.raises(BlobLost):
            await follow(fetcher, request)
        assert {source for source, _ in gate.requests} == {STORE, OTHER}
        assert "blob_lost" in caplog.text


@on_virtual_time_with_threads
async def test_advertised_copies_are_sources_and_stored_blobs_are_advertised(store: FilesystemStore) -> None:
    gate, cache_index = GatedSource(unreachable={STORE}), FakeCacheIndex()
    gate.open.set()
    async with running_fetcher(store, gate, cache_index) as (fetcher, _):
        request, unadvertised = gate.add(b"a copy"), gate.add(b"without a copy")
        cache_index.advertised[request.digest] = [OTHER, store.store_id, STORE]
        await follow(fetcher, request)
        await until_idle(fetcher)
        assert {source for source, _ in gate.requests} <= {STORE, OTHER}
        assert cache_index.stored == [request.digest]
        with pytest.raises(SourcesUnreachable):
            await follow(fetcher, unadvertised)
        assert cache_index.stored == [request.digest]
        without_sources = gate.add(b"recorded only in the local store")
        cache_index.advertised[without_sources.digest] = [OTHER]
        await follow(fetcher, BlobRequest(without_sources.digest, without_sources.size_bytes, ()))


@on_virtual_time_with_threads
async def test_running_transfer_uses_newly_advertised_copy(store: FilesystemStore) -> None:
    gate, cache_index = GatedSource(), FakeCacheIndex()
    async with running_fetcher(store, gate, cache_index) as (fetcher, _):
        request = gate.add(b"advertised later")
        reader = asyncio.create_task(follow(fetcher, request))
        await until(lambda: gate.requests)
        gate.unreachable.add(STORE)
        cache_index.advertised[request.digest] = [OTHER]
        gate.open.set()
        await reader
        assert gate.requests[-1] == (OTHER, request.digest)


@on_virtual_time_with_threads
async def test_copy_advertised_after_all_sources_failed_is_used(
    store: FilesystemStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fetcher_module, "PROPAGATION_SECONDS", 30.0)
    gate, cache_index = GatedSource(unreachable={STORE}), FakeCacheIndex()
    gate.open.set()
    async with running_fetcher(store, gate, cache_index) as (fetcher, records):
        request = gate.add(b"advertised late")
        reader = asyncio.create_task(follow(fetcher, request))
        await asyncio.sleep(0.8)
        cache_index.advertised[request.digest] = [OTHER]
        await reader
        await until_idle(fetcher)
        assert [record.outcome for record in records] == ["stored"]


@on_virtual_time_with_threads
async def test_stale_advertisement_is_dropped_and_corrupt_copy_is_blocked(store: FilesystemStore) -> None:
    gate, cache_index = GatedSource(empty={OTHER}), FakeCacheIndex()
    gate.open.set()
    async with running_fetcher(store, gate, cache_index) as (fetcher, _):
        request = gate.add(b"not there", STORE)
        gate.unreachable.add(STORE)
        cache_index.advertised[request.digest] = [OTHER]
        with pytest.raises(SourcesUnreachable):
            await follow(fetcher, request)
        assert cache_index.advertised[request.digest] == []
        assert gate.requests.count((OTHER, request.digest)) == 1
        gate.unreachable, gate.empty, gate.corrupt = set(), {STORE}, {OTHER}
        cache_index.advertised[request.digest] = [OTHER]
        with pytest.raises(TransferCorrupt):
            await follow(fetcher, request)
        before = gate.requests.count((OTHER, request.digest))
        with pytest.raises(BlobLost):
            await follow(fetcher, request)
        assert gate.requests.count((OTHER, request.digest)) == before


@on_virtual_time_with_threads
async def test_stored_file_with_wrong_size_is_fetched_again(store: FilesystemStore) -> None:
    gate = GatedSource()
    gate.open.set()
    async with running_fetcher(store, gate) as (fetcher, records):
        request = gate.add(b"all of it")
        await follow(fetcher, request)
        await until_idle(fetcher)
        path = store.directory / "sha256" / request.digest.hex[:2] / request.digest.hex
        os.truncate(path, 3)
        await follow(fetcher, request)
        await until_idle(fetcher)
        assert path.read_bytes() == b"all of it"
        assert [record.outcome for record in records] == ["stored"] * 2


@on_virtual_time_with_threads
async def test_running_transfer_uses_source_from_later_request(
    store: FilesystemStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fetcher_module, "PROPAGATION_SECONDS", 30.0)
    gate, cache_index = GatedSource(unreachable={STORE}), FakeCacheIndex()
    gate.open.set()
    async with running_fetcher(store, gate, cache_index) as (fetcher, _):
        request = gate.add(b"pushed again elsewhere")
        first = asyncio.create_task(follow(fetcher, request))
        await asyncio.sleep(0.3)
        await follow(fetcher, replace(request, sources=(OTHER,)))
        await first
        assert gate.requests[-1] == (OTHER, request.digest)


@pytest.mark.parametrize("failure", [StoreUnavailable, StoreFailed])
@on_virtual_time_with_threads
async def test_download_survives_unavailable_store_but_not_failed_disk(
    store: FilesystemStore, monkeypatch: pytest.MonkeyPatch, failure: type[StoreFailed]
) -> None:
    def adopt(*_: object) -> None:
        raise failure("injected failure")

    gate = GatedSource()
    request = gate.add(noise(3 * PIECE))
    gate.open.set()
    async with running_fetcher(store, gate) as (fetcher, records):
        with monkeypatch.context() as patch:
            patch.setattr(store, "adopt", adopt)
            await follow(fetcher, request)  # The reader still receives the whole blob.
            await until_idle(fetcher)
        assert records[-1].outcome == {StoreUnavailable: "store_unavailable", StoreFailed: "store_failed"}[failure]
        before = len(gate.requests)
        await follow(fetcher, request)
        await until_idle(fetcher)
        assert (records[-1].outcome, len(gate.requests) > before) == ("stored", failure is StoreFailed)


@on_virtual_time_with_threads
async def test_transfer_is_traced_only_if_its_own_request_is(store: FilesystemStore) -> None:
    gate = GatedSource()
    gate.open.set()
    first, second, queued, lost = (gate.add(b"traced %d" % number) for number in range(4))
    del gate.contents[lost.digest]
    traced = [replace(each, traceparent=TRACEPARENT) for each in (first, second, lost)]
    with recorded_spans() as spans:
        async with running_fetcher(store, gate) as (fetcher, records):
            fetcher.enqueue([*traced[:2], queued, traced[2]])  # The task of a traced transfer starts `queued`.
            await until(lambda: len(records) == 4)
    assert {(span.name, span.parent_id) for span in spans} == {("fetch blob", PARENT_ID)}
    errors = {span.attributes["meridian.blob.digest"]: span.error for span in spans}
    assert errors == {str(first.digest): "", str(second.digest): "", str(lost.digest): "blob_lost"}


@on_virtual_time_with_threads
async def test_one_project_leaves_transfers_and_queue_space_to_another(
    store: FilesystemStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fetcher_module, "MAX_TRANSFERS", 3)
    monkeypatch.setattr(fetcher_module, "MAX_PREFETCH_QUEUE", 4)
    gate = GatedSource()
    async with running_fetcher(store, gate) as (fetcher, _):
        flood = [
            replace(gate.add(b"%d" % number), reason=TransferReason(repository="flood/app")) for number in range(20)
        ]
        wanted, later = (
            replace(gate.add(content), reason=TransferReason(repository="quiet/app"))
            for content in (b"wanted", b"later")
        )
        readers = [asyncio.create_task(follow(fetcher, request)) for request in flood[:3]]
        await asyncio.sleep(0)

        fetcher.enqueue(flood[3:10])
        fetcher.enqueue(flood[10:])
        fetcher.enqueue([later])
        readers.append(asyncio.create_task(follow(fetcher, wanted)))
        await asyncio.sleep(0)
        assert [transfer.blob_request for transfer in transfers(fetcher)] == [*flood[:2], later, wanted]
        gate.open.set()
        await asyncio.gather(*readers)
        await until_idle(fetcher)
        assert store.contains(later.digest)


@on_virtual_time_with_threads
async def test_a_second_copy_does_not_wait_behind_the_pulls_of_its_project(
    store: FilesystemStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fetcher_module, "MAX_TRANSFERS", 3)
    gate = GatedSource()
    async with running_fetcher(store, gate) as (fetcher, _):

        def is_queued(content: bytes, cause: TransferCause) -> bool:
            request = replace(gate.add(content), reason=TransferReason(cause, "team/app"))
            return fetcher.subscribe(request, 0, 1).transfer.is_queued

        assert [is_queued(b"%d" % number, TransferCause.PULL) for number in range(3)] == [False, False, True]
        assert not is_queued(b"pushed", TransferCause.SECOND_COPY)


@on_virtual_time_with_threads
async def test_a_late_source_that_sends_other_blobs_is_not_abandoned(store: FilesystemStore) -> None:
    gate = GatedSource()
    gate.open.set()
    async with running_fetcher(store, gate, seconds=60) as (fetcher, records):
        late = gate.add(b"late")
        gate.silent.add(late.digest)
        reader = asyncio.create_task(follow(fetcher, late))
        for number in range(8):
            await asyncio.sleep(3)
            await follow(fetcher, gate.add(b"%d" % number))

        gate.silent.clear()
        await reader
        await until_idle(fetcher)
    assert "busy" in records[-1].source_errors
    assert "stalled" not in records[-1].source_errors


async def test_second_copies_of_all_projects_leave_slots_for_pulls(store: FilesystemStore) -> None:
    source = GatedSource()
    copies = [
        replace(source.add(b"%d" % number), reason=TransferReason(TransferCause.SECOND_COPY, f"project-{number}/app"))
        for number in range(MAX_TRANSFERS)
    ]
    async with running_fetcher(store, source) as (fetcher, _), aclosing(fetch_copies(fetcher, copies)) as updates:
        assert (await anext(updates)).is_queued
        assert not fetcher.subscribe(source.add(b"pulled"), 0, 1).transfer.is_queued
        source.open.set()
        stored = [digest async for progress in updates for digest in progress.stored]
    assert sorted(stored) == sorted(copy.digest for copy in copies)
