"""Tests that readers see only correct bytes when sources randomly corrupt data, disconnect or stall."""

from __future__ import annotations

import asyncio
import hashlib
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from consensus.model import parts
from consensus.model.names import Digest, StoreId
from consensus.model.parts import PartHasher
from node.storage.downloads import FilesystemDownloads
from node.storage.filesystem import FilesystemStore
from replication.fetch import scheduler, transfer
from replication.fetch.fetcher import Fetcher
from replication.fetch.sources import BlobRequest, TransferError
from replication.peers.directory import PeerUnreachable
from replication.peers.messages import NO_REASON, RangeResponse, TransferReason
from tests.support.content import typed_digest
from tests.support.virtual_time import on_virtual_time_with_threads
from tests.support.waiting import until

pytestmark = pytest.mark.e2e

KIB = 1024
PIECE = 64 * KIB
STORES = [StoreId(f"{number}" * 32) for number in range(4)]
HONEST = STORES[-1]


@pytest.fixture(autouse=True)
def small_parts_and_short_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(parts, "PART_BYTES", PIECE)
    monkeypatch.setattr(parts, "MIN_MULTIPART_BYTES", PIECE + 1)
    monkeypatch.setattr(transfer, "SPAN_BYTES", PIECE // 4)
    monkeypatch.setattr(scheduler, "SILENCE_SECONDS", 0.05)
    monkeypatch.setattr(scheduler, "MAX_QUEUEING_SECONDS", 0.1)
    monkeypatch.setattr(scheduler, "STALL_SECONDS", 0.5)
    monkeypatch.setattr(scheduler, "FIRST_BYTE_SECONDS", 0.5)


@dataclass
class FaultySource:
    """A blob source in which every store that is not in `honest` misbehaves at random."""

    content: bytes
    rng: random.Random
    honest: set[StoreId]
    base_rtt_seconds: float
    requested: list[StoreId] = field(default_factory=list)

    @asynccontextmanager
    async def stream_blob(
        self, store: StoreId, digest: Digest, start: int, stop: int, reason: TransferReason = NO_REASON
    ) -> AsyncIterator[RangeResponse]:
        self.requested.append(store)
        await asyncio.sleep(self.rng.uniform(0, 0.004))
        yield RangeResponse(len(self.content), self._send(store, start, stop))

    def rtt_seconds(self, store: StoreId) -> float:
        return self.base_rtt_seconds + int(store[0]) / 1000

    async def _send(self, store: StoreId, start: int, stop: int) -> AsyncIterator[bytes]:
        data = bytearray(self.content[start:stop])
        end = len(data)
        if store not in self.honest:
            faults = ["corrupt", "corrupt", "corrupt and end", "end", "corrupt and stall", "stall", "none"]
            match self.rng.choice(faults):
                case "corrupt":
                    data[self.rng.randrange(end)] ^= 1
                case "corrupt and end" | "corrupt and stall" as fault:
                    data[self.rng.randrange(end)] ^= 1
                    end = self.rng.randrange(end)
                    if fault == "corrupt and stall":
                        end = -end
                case "end":
                    end = self.rng.randrange(end)
                case "stall":
                    end = -self.rng.randrange(end)
        position = 0
        while position < abs(end):
            length = self.rng.choice([100, 5000, 40_000])
            yield bytes(data[position : min(position + length, abs(end))])
            position += length
            await asyncio.sleep(self.rng.choice([0, 0, 0.001]))
        if end < 0:
            await asyncio.Event().wait()
        if end < len(data):
            raise PeerUnreachable("injected failure")


async def read_and_check(
    fetcher: Fetcher, downloads: FilesystemDownloads, request: BlobRequest, content: bytes, *, start: int
) -> bool:
    """Read the blob from `start`, checking bytes as soon as they are readable. Return whether all of them arrived."""
    subscription = fetcher.subscribe(request, start, len(content))
    reader, readable_end = None, start
    try:
        async for limit in subscription.updates():
            assert limit >= readable_end
            if reader is None and subscription.transfer.download:
                reader = await downloads.reader(subscription.transfer.download.download_id, len(content))
            if limit > readable_end:
                assert reader
                assert await reader.read(readable_end, limit - readable_end) == content[readable_end:limit]
            readable_end = limit
        if reader:  # A slow client reads later, so the bytes must not have changed.
            assert await reader.read(start, len(content) - start) == content[start:]
    except TransferError:
        if reader and readable_end > start:
            assert await reader.read(start, readable_end - start) == content[start:readable_end]
        return False
    finally:
        subscription.unsubscribe()
        if reader:
            reader.close()
    return True


async def check_random_faults(tmp_path: Path, seed: int, honest: int) -> None:
    """Fetch one blob for four readers. The fetch must succeed if there is an honest store."""
    rng, base_rtt = random.Random(seed), 0.08 * (seed % 2)  # Pieces are split into spans for distant sources.
    size = rng.choice([5, PIECE, PIECE + 1, 3 * PIECE, 9 * PIECE + 77])
    content = hashlib.shake_128(b"%d" % seed).digest(size)
    hasher = PartHasher()
    hasher.update(content)
    digest = typed_digest(content)
    request = BlobRequest(digest, size, tuple(STORES), hasher.digests(size))
    store = FilesystemStore.at(tmp_path / "blobs", store_id=StoreId("f" * 32), min_free_bytes=0)
    downloads = FilesystemDownloads(tmp_path / "downloads", store, incarnation="1")
    source = FaultySource(content, rng, {HONEST} if honest else set(), base_rtt)
    try:
        async with asyncio.timeout(60), Fetcher(source, store, downloads, observe=lambda _: None) as fetcher:
            starts = [0, *(rng.randrange(size) for _ in range(3))]
            completed = await asyncio.gather(
                *(read_and_check(fetcher, downloads, request, content, start=start) for start in starts)
            )
            await until(lambda: not fetcher.status.transfers)
            stored = [each async for each in store.digests()]
            if honest:
                assert all(completed)
                assert stored == [digest]
            if stored:
                reader = await store.open(digest)
                assert await reader.read(0, size) == content
                reader.close()
    finally:
        store.close()


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.parametrize("honest", [1, 0])
@on_virtual_time_with_threads
async def test_readers_see_only_correct_bytes(tmp_path: Path, seed: int, honest: int) -> None:
    await check_random_faults(tmp_path, seed, honest)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(30))
@pytest.mark.parametrize("honest", [1, 0])
async def test_readers_see_only_correct_bytes_in_real_time(tmp_path: Path, seed: int, honest: int) -> None:
    """In real time, timeouts can also expire during disk writes."""
    await check_random_faults(tmp_path, seed, honest)
