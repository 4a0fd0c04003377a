"""Tests that transfers abandoned by their readers continue in the background without delaying others."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace

import pytest

from consensus.model.names import Digest, StoreId
from node.storage.filesystem import FilesystemStore
from replication.fetch import fetcher as fetcher_module
from replication.peers.messages import NO_REASON, RangeResponse, TransferReason
from tests.support.content import noise
from tests.support.replication.fetching import PIECE, STORE, GatedSource, follow, running_fetcher, transfers, until_idle
from tests.support.virtual_time import on_virtual_time_with_threads
from tests.support.waiting import until

pytestmark = pytest.mark.usefixtures("small_parts")


@dataclass
class SlowClosingSource(GatedSource):
    """A source whose requests do not finish until `closed` is set."""

    closed: asyncio.Event = field(default_factory=asyncio.Event)

    @asynccontextmanager
    async def stream_blob(
        self, store: StoreId, digest: Digest, start: int, stop: int, reason: TransferReason = NO_REASON
    ) -> AsyncIterator[RangeResponse]:
        async with super().stream_blob(store, digest, start, stop) as part:
            try:
                yield part
            finally:
                await self.closed.wait()


@on_virtual_time_with_threads
async def test_abandoned_transfers_yield_to_transfers_with_readers(
    store: FilesystemStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fetcher_module, "MAX_TRANSFERS", 3)
    gate = GatedSource()
    async with running_fetcher(store, gate) as (fetcher, records):
        abandoned = [gate.add(noise(2 * PIECE + number)) for number in range(10)]
        for each in abandoned:
            fetcher.subscribe(each, 0, 1).unsubscribe()
            await asyncio.sleep(0)  # Let the transfer start.
        assert fetcher.status.transfers == 3 + fetcher_module.BACKGROUND_TRANSFERS
        assert [transfer.max_requests for transfer in transfers(fetcher)] == [16, 16, 0, 0, 0]
        pulls = [replace(gate.add(name.encode()), reason=TransferReason(repository=f"{name}/app")) for name in "abc"]
        readers = [asyncio.create_task(follow(fetcher, request)) for request in pulls]
        await asyncio.sleep(0)
        assert [transfer.max_requests for transfer in transfers(fetcher)] == [1, 1, 16, 16, 16]
        one_more = fetcher.subscribe(gate.add(b"one more"), 0, 1)
        assert one_more.transfer.is_queued
        one_more.unsubscribe()
        gate.open.set()
        await asyncio.gather(*readers)
        await until_idle(fetcher)
        assert [await store.stat(each.digest) for each in abandoned] == [each.size_bytes for each in abandoned]
        assert Counter(record.outcome for record in records) == {"stored": 13, "suspended": 8}
        assert fetcher.report(1, ()).totals.failed == {}


@on_virtual_time_with_threads
async def test_suspended_transfer_resumes_while_still_shutting_down(
    store: FilesystemStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fetcher_module, "MAX_TRANSFERS", 1)
    monkeypatch.setattr(fetcher_module, "BACKGROUND_TRANSFERS", 1)
    gate = SlowClosingSource(stalls_after={STORE: 1000})
    gate.open.set()
    async with running_fetcher(store, gate) as (fetcher, _):
        prefetched, request, other = (gate.add(noise(4 * PIECE + number)) for number in range(3))
        fetcher.enqueue([prefetched])
        first = fetcher.subscribe(request, 0, 1)
        await until(lambda: first.transfer.download and first.transfer.download.pieces.received_bytes >= 4000)
        first.unsubscribe()
        fetcher.subscribe(other, 0, 1).unsubscribe()
        assert request.digest not in fetcher._transfers
        gate.stalls_after.clear()
        asyncio.get_running_loop().call_later(0.3, gate.closed.set)
        second = fetcher.subscribe(request, 0, request.size_bytes)  # The first transfer still has the download locked.
        async for _ in second.updates():
            pass
        second.unsubscribe()
        assert second.transfer.resumed_bytes >= 4000
        assert first.transfer.download
        assert second.transfer.download
        assert second.transfer.download.download_id == first.transfer.download.download_id
        await until_idle(fetcher)
        assert [await store.stat(each.digest) for each in (prefetched, request, other)]
