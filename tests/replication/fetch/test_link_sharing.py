"""Transfers share the limit of their link."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from dataclasses import replace
from pathlib import Path

import pytest

from consensus.model.names import Digest, StoreId
from consensus.model.parts import PartHasher
from consensus.model.policy import BandwidthLimit
from node.storage.downloads import FilesystemDownloads
from node.storage.filesystem import FilesystemStore
from replication.fetch.scheduler import RangeScheduler
from replication.fetch.sources import BlobRequest, Priority
from replication.fetch.transfer import Transfer
from replication.peers.link import FIRST_BYTES, MIN_REQUEST_BYTES
from replication.peers.messages import NO_REASON, RangeResponse, TransferReason
from replication.pieces import Pieces
from tests.support.content import MIB, noise, typed_digest
from tests.support.replication.fetching import (
    AP,
    EU,
    GatedSource,
    ZeroSource,
    bandwidth_limiter,
    running_fetcher,
    transfers,
)
from tests.support.virtual_time import on_virtual_time_with_threads
from tests.support.waiting import until


class SlowFirstSource(ZeroSource):
    """A source whose first store, EU, responds so slowly that the blob would take minutes, but never times out."""

    @asynccontextmanager
    async def stream_blob(
        self, store: StoreId, digest: Digest, start: int, stop: int, reason: TransferReason = NO_REASON
    ) -> AsyncIterator[RangeResponse]:
        await asyncio.sleep(0.8 if store == EU else 0)
        async with super().stream_blob(store, digest, start, stop) as stream:
            yield stream


@on_virtual_time_with_threads
async def test_repair_switches_away_from_slow_source(tmp_path: Path) -> None:
    store = FilesystemStore.at(tmp_path / "blobs", store_id=StoreId("f" * 32), min_free_bytes=0)
    digest, parts = typed_digest(bytes(8 * MIB)), PartHasher()
    parts.update(bytes(8 * MIB))
    transfer = Transfer(
        BlobRequest(digest, 8 * MIB, (EU, AP), parts.digests(8 * MIB), priority=Priority.REPAIR),
        SlowFirstSource(),
        limiter=bandwidth_limiter(),
    )
    transfer.max_requests = 2
    transfer._limiter.link_of(EU).size_bytes = 2 * MIN_REQUEST_BYTES
    with closing(store):
        async with asyncio.timeout(60):
            await transfer.run(store, FilesystemDownloads(tmp_path / "downloads", store, incarnation="1"))
    assert transfer.verified
    assert AP in transfer.used_sources


@on_virtual_time_with_threads
async def test_copy_finishes_while_a_reader_keeps_waiting(store: FilesystemStore) -> None:
    source = GatedSource(stalls_after={AP: 0})
    source.open.set()
    copy = replace(source.add(noise(5 * MIB, "copy")), priority=Priority.POLICY)
    async with running_fetcher(store, source) as (fetcher, _):
        pull = fetcher.subscribe(source.add(b"pulled", AP), 0, 6)
        fetcher.enqueue([copy])
        await until(lambda: store.contains(copy.digest))
        assert pull.transfer.failure is None


def test_first_chunk_does_not_trigger_hedged_request() -> None:
    scheduler = RangeScheduler(Pieces(8 * MIB, MIB), [EU], rtt_seconds=lambda _: 0.1, max_requests=1)
    request = scheduler.next([], 100.0)
    assert request
    scheduler.on_bytes(request, MIN_REQUEST_BYTES, 100.5)
    assert scheduler.next([], 100.5001) is None


@pytest.mark.e2e
@pytest.mark.parametrize("case", ["repair", "on demand", "limited"])
@on_virtual_time_with_threads
async def test_traffic_without_a_bandwidth_limit_uses_the_limit_of_its_link(store: FilesystemStore, case: str) -> None:
    source = ZeroSource()
    request = BlobRequest(typed_digest(bytes(8 * MIB)), 8 * MIB, (EU,), priority=Priority.REPAIR)
    limits = [BandwidthLimit(bytes_per_second=1024 * MIB)] if case == "limited" else []
    transfer = Transfer(request, source, limiter=bandwidth_limiter(*limits))
    if case == "on demand":
        transfer.subscribe(0, 8 * MIB)
    await transfer.run(store, FilesystemDownloads(store.directory.parent / "downloads", store, incarnation="1"))
    assert transfer.verified
    assert source.requests[0] == (MIB if limits else FIRST_BYTES // 8)  # The blob has eight spans.


@on_virtual_time_with_threads
async def test_copies_share_one_limit_and_a_reader_does_not_wait_for_it(store: FilesystemStore) -> None:
    source = GatedSource()
    first, second = (replace(source.add(noise(FIRST_BYTES, seed)), priority=Priority.POLICY) for seed in "ab")
    async with running_fetcher(store, source) as (fetcher, _):
        fetcher.enqueue([first])
        await until(lambda: source.requests)
        fetcher.enqueue([second])
        await until(lambda: all(len(transfer.requests) for transfer in transfers(fetcher)))
        assert set(source.requests) == {(EU, first.digest)}

        fetcher.subscribe(second, 0, MIB)
        await until(lambda: (EU, second.digest) in source.requests)
        source.open.set()
        await until(lambda: all(store.contains(request.digest) for request in (first, second)))
