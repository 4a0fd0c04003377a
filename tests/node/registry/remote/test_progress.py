"""Tests for `ProgressFanout`, which shares one subscription to a download among the readers in a gateway."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Any

import pytest

from consensus.model.names import Digest
from node.registry.remote.progress import ProgressFanout
from node.replicator.rpc import RangeProgress
from replication.fetch.sources import BlobRequest, SourcesUnreachable

BLOB_REQUEST = BlobRequest(Digest("sha256", "1" * 64), 1000, ())


class FakeSubscriptions:
    """A fake replicator. Each subscription yields the messages that the test puts into its queue."""

    def __init__(self) -> None:
        self.queues: list[asyncio.Queue[RangeProgress | Exception]] = []
        self.closed = 0

    async def subscribe(self, request: BlobRequest, start: int, stop: int) -> AsyncGenerator[RangeProgress]:
        queue = asyncio.Queue[RangeProgress | Exception]()
        self.queues.append(queue)
        try:
            while True:
                result = await queue.get()
                if isinstance(result, Exception):
                    raise result
                yield result
        finally:
            self.closed += 1


@pytest.fixture
def calls() -> FakeSubscriptions:
    return FakeSubscriptions()


@pytest.fixture
def fanout(calls: FakeSubscriptions) -> ProgressFanout:
    return ProgressFanout(calls.subscribe)


async def settle() -> None:
    for _ in range(20):
        await asyncio.sleep(0)


def start_reader(fanout: ProgressFanout, start: int = 0) -> tuple[list[RangeProgress], asyncio.Task[None]]:
    received: list[RangeProgress] = []

    async def listen() -> None:
        async with aclosing(fanout.subscribe(BLOB_REQUEST, start, 1000)) as messages:
            async for message in messages:
                received.append(message)  # noqa: PERF401  The test reads the list while it grows.

    return received, asyncio.create_task(listen())


async def test_readers_share_one_subscription(calls: FakeSubscriptions, fanout: ProgressFanout) -> None:
    first, early = start_reader(fanout)
    await settle()
    calls.queues[0].put_nowait(RangeProgress("a", 10))
    await settle()
    second, late = start_reader(fanout)
    await settle()
    calls.queues[0].put_nowait(RangeProgress("a", 20))
    await settle()
    calls.queues[0].put_nowait(RangeProgress("a", 1000, is_complete=True))
    await asyncio.gather(early, late)
    assert len(calls.queues) == 1
    assert first == [RangeProgress("a", 10), RangeProgress("a", 20), RangeProgress("a", 1000, is_complete=True)]
    assert second == first


async def test_late_reader_receives_current_progress(calls: FakeSubscriptions, fanout: ProgressFanout) -> None:
    _, early = start_reader(fanout)
    await settle()
    for message in (RangeProgress("a", 10), RangeProgress("a", 20), RangeProgress("b", 0), RangeProgress("b", 30)):
        calls.queues[0].put_nowait(message)
    await settle()
    received, late = start_reader(fanout)
    await settle()
    assert received == [RangeProgress("b", 30)]
    for task in (early, late):
        task.cancel()


async def test_download_is_reported_even_if_completion_arrives_with_it(
    calls: FakeSubscriptions, fanout: ProgressFanout
) -> None:
    received, reader = start_reader(fanout)
    await settle()
    for message in (RangeProgress("a", 10), RangeProgress("a", 1000), RangeProgress("a", 1000, is_complete=True)):
        calls.queues[0].put_nowait(message)
    await reader
    assert received == [RangeProgress("a", 1000, is_complete=True)]


async def test_different_range_gets_its_own_subscription(calls: FakeSubscriptions, fanout: ProgressFanout) -> None:
    tasks = [start_reader(fanout, start)[1] for start in (0, 5, 0)]
    await settle()
    assert len(calls.queues) == 2
    for task in tasks:
        task.cancel()


async def test_subscription_ends_when_last_reader_leaves(calls: FakeSubscriptions, fanout: ProgressFanout) -> None:
    (_, one), (_, other) = start_reader(fanout), start_reader(fanout)
    await settle()
    one.cancel()
    await settle()
    assert calls.closed == 0
    other.cancel()
    await settle()
    assert calls.closed == 1
    _, again = start_reader(fanout)
    await settle()
    assert len(calls.queues) == 2
    again.cancel()


async def test_failure_reaches_all_readers_and_next_reader_resubscribes(
    calls: FakeSubscriptions, fanout: ProgressFanout
) -> None:
    tasks = [start_reader(fanout)[1] for _ in range(3)]
    await settle()
    calls.queues[0].put_nowait(SourcesUnreachable("no source is reachable", BLOB_REQUEST.digest))
    result: list[Any] = await asyncio.gather(*tasks, return_exceptions=True)
    assert [str(each) for each in result] == ["no source is reachable"] * 3
    _, again = start_reader(fanout)
    await settle()
    assert len(calls.queues) == 2
    again.cancel()
