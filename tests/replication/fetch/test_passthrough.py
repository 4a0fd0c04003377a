"""Tests for the timeouts and bandwidth limits of blobs that are streamed to a client without being stored."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass, field

import pytest

from consensus.model import parts
from consensus.model.names import Digest, StoreId
from consensus.model.parts import PartHasher
from consensus.model.policy import BandwidthLimit
from consensus.system import clock
from replication.fetch import passthrough
from replication.fetch.outcomes import TransferRecord
from replication.fetch.passthrough import PassthroughManager
from replication.fetch.ratelimit import BandwidthLimiter
from replication.fetch.sources import BlobRequest, SourcesUnreachable, TooManyTransfers
from replication.peers.messages import NO_REASON, RangeResponse, TransferReason
from tests.support.content import typed_digest
from tests.support.virtual_time import on_virtual_time

PIECE = 64 * 1024
CONTENT = hashlib.shake_128(b"passthrough").digest(6 * PIECE + 77)
NEAR, FAR = StoreId("1" * 32), StoreId("2" * 32)
STALL_SECONDS = 0.4


@pytest.fixture(autouse=True)
def small_parts_and_short_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(parts, "PART_BYTES", PIECE)
    monkeypatch.setattr(parts, "MIN_MULTIPART_BYTES", PIECE + 1)
    monkeypatch.setattr(passthrough, "STALL_SECONDS", STALL_SECONDS)


@dataclass
class SlowSource:
    """A source of CONTENT whose stores can be slow.

    Some stores send `burst` bytes and then trickle single bytes. Others never send the response headers.
    """

    trickling: set[StoreId] = field(default_factory=set)
    without_headers: set[StoreId] = field(default_factory=set)
    burst: int = 0
    requested: list[StoreId] = field(default_factory=list)
    released: list[StoreId] = field(default_factory=list)

    @asynccontextmanager
    async def stream_blob(
        self, store: StoreId, digest: Digest, start: int, stop: int, reason: TransferReason = NO_REASON
    ) -> AsyncIterator[RangeResponse]:
        self.requested.append(store)
        try:
            if store in self.without_headers:
                await asyncio.Event().wait()
            yield RangeResponse(len(CONTENT), self._send(store, start, stop))
        finally:
            self.released.append(store)

    def rtt_seconds(self, store: StoreId) -> float:
        return int(store[:1]) / 100

    async def _send(self, store: StoreId, start: int, stop: int) -> AsyncIterator[bytes]:
        if store in self.trickling:
            yield CONTENT[start : min(start + self.burst, stop)]
            for position in range(start + self.burst, stop):
                await asyncio.sleep(STALL_SECONDS / 4)
                yield CONTENT[position : position + 1]
        else:
            for position in range(start, stop, PIECE // 2):
                await asyncio.sleep(0)  # Yield to the loop as a socket would, so that an expired timeout fires.
                yield CONTENT[position : min(position + PIECE // 2, stop)]


@asynccontextmanager
async def running_passthrough(
    source: SlowSource, limiter: BandwidthLimiter | None = None
) -> AsyncIterator[tuple[PassthroughManager, BlobRequest, list[TransferRecord]]]:
    hasher, records = PartHasher(), list[TransferRecord]()
    hasher.update(CONTENT)
    digest = typed_digest(CONTENT)
    request = BlobRequest(digest, len(CONTENT), (NEAR, FAR), hasher.digests(len(CONTENT)))
    manager = PassthroughManager(
        source, observe=records.append, acquire=(limiter or BandwidthLimiter()).acquire_for_passthrough
    )
    async with asyncio.timeout(20):
        yield manager, request, records
        await manager.close()
    assert source.released == source.requested


async def pull(manager: PassthroughManager, request: BlobRequest, pause: float = 0.0) -> bytes:
    """Read the whole blob, sleeping for `pause` seconds before each part."""
    received = b""
    with closing(await manager.open(request, 0, request.size_bytes)) as reader:
        while len(received) < request.size_bytes:
            await asyncio.sleep(pause)
            received += await reader.read(len(received), PIECE)
    return received


@pytest.mark.parametrize("burst", [0, 1, 2 * PIECE + 5])
@on_virtual_time
async def test_trickling_source_is_replaced(burst: int) -> None:
    source = SlowSource(trickling={NEAR}, burst=burst)
    async with running_passthrough(source) as (manager, request, records):
        assert await pull(manager, request) == CONTENT
        assert source.requested == [NEAR, FAR]
    assert [record.outcome for record in records] == ["passthrough"]


@on_virtual_time
async def test_source_without_response_headers_is_replaced() -> None:
    source = SlowSource(without_headers={NEAR})
    async with running_passthrough(source) as (manager, request, _):
        assert await pull(manager, request) == CONTENT
        assert source.requested == [NEAR, FAR]


@on_virtual_time
async def test_passthrough_fails_and_frees_slot_when_all_sources_stall(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(passthrough, "MAX_PASSTHROUGHS", 1)
    source = SlowSource(trickling={NEAR}, without_headers={FAR}, burst=1)
    async with running_passthrough(source) as (manager, request, records):
        with pytest.raises(SourcesUnreachable, match="stopped sending data"):
            await pull(manager, request)
        source.trickling.clear()
        assert await pull(manager, request) == CONTENT
    assert [record.outcome for record in records] == ["sources_unreachable", "passthrough"]


@on_virtual_time
async def test_slow_client_does_not_count_against_source(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(passthrough, "STALL_RATE", 1e6)  # A part then earns less extra time than one pause takes.
    source = SlowSource()
    async with running_passthrough(source) as (manager, request, _):
        assert await pull(manager, request, pause=STALL_SECONDS * 1.5) == CONTENT
        assert source.requested == [NEAR]


@on_virtual_time
async def test_passthrough_respects_bandwidth_limit() -> None:
    limiter = BandwidthLimiter()
    limiter.configure([BandwidthLimit(bytes_per_second=2 * len(CONTENT))], 0)
    async with running_passthrough(SlowSource(), limiter) as (manager, request, _):
        started_at = clock.monotonic()
        assert await pull(manager, request) == CONTENT
        assert clock.monotonic() - started_at > 0.3


@on_virtual_time
async def test_pulls_wait_for_a_stream_and_only_a_full_queue_refuses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(passthrough, "MAX_PASSTHROUGHS", 1)
    monkeypatch.setattr(passthrough, "MAX_WAITING", 3)
    async with running_passthrough(SlowSource()) as (manager, request, _):
        pulls = [pull(manager, request, pause=0.5) for _ in range(4)]
        *served, refused = await asyncio.gather(*pulls, return_exceptions=True)
    assert served == [CONTENT] * 3
    assert isinstance(refused, TooManyTransfers)
