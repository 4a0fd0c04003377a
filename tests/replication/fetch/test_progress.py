"""Tests that received chunks are coalesced only while no reader needs them at once."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from replication.fetch import progress
from replication.fetch.progress import COALESCE_BYTES, RangeSubscription, TransferProgress
from replication.peers.directory import PeerUnreachable

RECORDS = [bytes([number]) * (COALESCE_BYTES // 8) for number in range(20)]


@pytest.fixture(autouse=True)
def long_coalesce_interval(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(progress, "RECHECK_SECONDS", 3600.0)


async def records(count: int = len(RECORDS)) -> AsyncIterator[bytes]:
    for record in RECORDS[:count]:
        yield record
    if count < len(RECORDS):
        raise PeerUnreachable("connection reset")


async def test_chunks_after_first_are_coalesced() -> None:
    chunks = [chunk async for chunk in TransferProgress().coalesce(records())]
    assert b"".join(chunks) == b"".join(RECORDS)
    assert [len(chunk) // len(RECORDS[0]) for chunk in chunks] == [1, 8, 8, 3]


async def test_chunks_are_not_coalesced_while_reader_waits() -> None:
    blob = TransferProgress()
    blob.subscriptions.add(RangeSubscription(blob, 0, 1))
    assert [chunk async for chunk in blob.coalesce(records())] == RECORDS


async def test_chunks_are_coalesced_for_a_reader_under_a_backlog() -> None:
    blob = TransferProgress()
    blob.subscriptions.add(RangeSubscription(blob, 0, 1))
    blob.has_backlog = True
    assert [len(chunk) // len(RECORDS[0]) async for chunk in blob.coalesce(records())] == [1, 8, 8, 3]


async def test_slowly_arriving_chunks_are_not_coalesced(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(progress, "RECHECK_SECONDS", 0.0)
    assert [chunk async for chunk in TransferProgress().coalesce(records())] == RECORDS


async def test_buffered_chunks_are_delivered_before_error() -> None:
    chunks = TransferProgress().coalesce(records(3))
    assert await anext(chunks) + await anext(chunks) == b"".join(RECORDS[:3])
    with pytest.raises(PeerUnreachable):
        await anext(chunks)
