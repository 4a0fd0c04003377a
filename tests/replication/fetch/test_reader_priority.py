"""Tests for blobs that are fetched in spans, such as the request order when a reader waits for the middle."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from consensus.model.names import Digest, StoreId
from consensus.model.parts import PartHasher
from node.storage.downloads import FilesystemDownloads
from node.storage.filesystem import FilesystemStore
from replication.fetch.fetcher import Fetcher
from replication.fetch.scheduler import RangeScheduler
from replication.fetch.sources import BlobRequest
from replication.peers.messages import NO_REASON, RangeResponse, TransferReason
from replication.pieces import Pieces
from tests.support.content import MIB, typed_digest
from tests.support.waiting import until

STORE = StoreId("1" * 32)
CONTENT = bytes(64 * MIB)


async def _hang() -> AsyncIterator[bytes]:
    await asyncio.Event().wait()
    yield b""


@dataclass
class HangingSource:
    """A distant source that records the offset of each request in MiB, and never sends data."""

    offsets_mib: list[int] = field(default_factory=list)

    @asynccontextmanager
    async def stream_blob(
        self, store: StoreId, digest: Digest, start: int, stop: int, reason: TransferReason = NO_REASON
    ) -> AsyncIterator[RangeResponse]:
        self.offsets_mib.append(start // MIB)
        yield RangeResponse(len(CONTENT), _hang())

    def rtt_seconds(self, store: StoreId) -> float:
        return 0.1


@pytest.fixture
def store(tmp_path: Path) -> Iterator[FilesystemStore]:
    store = FilesystemStore.at(tmp_path / "blobs", store_id=StoreId("f" * 32), min_free_bytes=0)
    yield store
    store.close()


def blob_request() -> BlobRequest:
    hasher = PartHasher()
    hasher.update(CONTENT)
    return BlobRequest(typed_digest(CONTENT), len(CONTENT), (STORE,), hasher.digests(len(CONTENT)))


@pytest.mark.parametrize("length", [1000, len(CONTENT) - 43 * MIB])
async def test_part_needed_by_reader_is_requested_first(tmp_path: Path, store: FilesystemStore, length: int) -> None:
    downloads = FilesystemDownloads(tmp_path / "downloads", store, incarnation="1")
    source = HangingSource()
    async with Fetcher(source, store, downloads, observe=lambda _: None) as fetcher:
        subscription = fetcher.subscribe(blob_request(), 43 * MIB, 43 * MIB + length)
        await until(lambda: len(source.offsets_mib) >= 4)
        assert source.offsets_mib[:4] == [40, 41, 42, 43]
        subscription.unsubscribe()


async def test_discarding_part_digests_drops_out_of_order_spans(tmp_path: Path, store: FilesystemStore) -> None:
    downloads = FilesystemDownloads(tmp_path / "downloads", store, incarnation="1")
    blob = blob_request()
    download = await downloads.open_download(blob.digest, blob.size_bytes, blob.parts)
    download.split(MIB)
    await download.write(5, b"x" * MIB)
    await download.discard_part_digests()
    assert download.spans.received_end(5) == 5 * MIB
    await download.discard()


def test_single_request_limit_allows_at_most_one_extra_request() -> None:
    scheduler = RangeScheduler(Pieces(64 * MIB, MIB), [STORE], rtt_seconds=lambda _: 0.1, max_requests=1)
    request = scheduler.next([], 100.0)
    assert request
    for number in range(3):
        scheduler.on_bytes(request, 16384, 100.1 + number / 1000)
    while scheduler.next([], 100.103):
        pass
    assert len(scheduler.requests) <= 2
