"""Tests that the repairer queues every missing blob, and that failing blobs do not block the others."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pytest

from consensus.model.names import Digest, StoreId
from consensus.state.read.view import ReadTxn
from node import pace
from node.cluster.store_listing import StoreListing
from node.metadata.consistency import StandaloneConsistency
from node.replicator import repair
from node.replicator.repair import Repairer
from node.storage.base import NodeStore
from node.storage.filesystem import FilesystemStore
from replication.peers.inventory import CacheIndex
from tests.support.consensus.state_node import STORES, StateNode, record, snapshot_of
from tests.support.consensus.strategies import BLOBS
from tests.support.virtual_time import on_virtual_time_with_threads
from tests.support.waiting import until

LOCAL = StoreId("c" * 32)
LOST = sorted(blob.digest for blob in BLOBS[:4])


class RegionNode:
    """A node whose store is missing the blobs in LOST, which another store has."""

    def __init__(self, directory: Path, store: FilesystemStore, node: StateNode) -> None:
        self.node = node
        self.store = store
        self.repairer = Repairer("us", store, StoreListing(store), CacheIndex())
        self.attempted: list[Digest] = []

    def read[T](self, function: Callable[[ReadTxn], T]) -> Awaitable[T]:
        async def run() -> T:
            return self.node.views.read_blocking(function)

        return run()

    def fail(self, *, tried: bool = True) -> None:
        """Fail every queued fetch."""
        while request := self.repairer.next():
            self.attempted.append(request.digest)
            self.repairer.on_finished(request.digest, stored=False, tried=tried)


@pytest.fixture
def us(tmp_path: Path) -> Iterator[RegionNode]:
    with (
        closing(StateNode(tmp_path / "state")) as node,
        closing(FilesystemStore.at(tmp_path / "blobs", store_id=LOCAL, min_free_bytes=0)) as store,
    ):
        node.apply(record(LOCAL))
        node.apply(record(STORES[0]))
        yield RegionNode(tmp_path, store, node)


@on_virtual_time_with_threads
async def test_failing_blobs_do_not_block_scan(us: RegionNode) -> None:
    async with asyncio.timeout(5):
        await us.repairer._scan(us.fail, us.read)
    assert sorted(us.attempted) == LOST
    report = us.repairer.report
    assert (report.missing, report.repaired, report.lost) == (4, 0, 0)


@on_virtual_time_with_threads
async def test_skipped_blobs_cause_no_failure_delay(us: RegionNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(repair, "RETRY_SECONDS", 60.0)
    async with asyncio.timeout(20):
        await us.repairer._scan(partial(us.fail, tried=False), us.read)
    assert sorted(us.attempted) == LOST


@on_virtual_time_with_threads
async def test_waiting_for_fetches_does_not_delay_next_scan(us: RegionNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(repair, "STARTUP_DELAY_SECONDS", 0.0)
    monkeypatch.setattr(repair, "RETRY_SECONDS", 1.0)  # Simulates one second of fetching per blob.
    monkeypatch.setattr(repair, "SCAN_SECONDS", 0.1)
    monkeypatch.setattr(pace, "REPAIR_SCAN", pace.Pace(1 / 21))
    scan_task = asyncio.create_task(us.repairer.run(us.fail, us.read))
    with suppress(TimeoutError):
        # If the waiting counted as scan time, the next scan would start after a minute.
        await until(lambda: len(us.attempted) > len(LOST), 40)
    scan_task.cancel()
    assert len(us.attempted) > len(LOST)


@on_virtual_time_with_threads
async def test_unreadable_directory_does_not_prevent_report(us: RegionNode, caplog: pytest.LogCaptureFixture) -> None:
    prefix = next(name for at in range(256) if not any(each.hex.startswith(name := f"{at:02x}") for each in LOST))
    directory = us.store.path(Digest("sha256", prefix.ljust(64, "0"))).parent
    directory.rmdir()
    directory.write_bytes(b"")
    await us.repairer._scan(partial(us.fail, tried=False), us.read)
    assert "directory_unreadable" in caplog.text
    assert us.repairer.report.missing == len(LOST)
    assert us.repairer.report.compared_ms


def bucket_with(us: RegionNode, listed: list[Digest], stored: list[Digest]) -> Mock:
    """Return a bucket that had the `listed` blobs at the Unix time 1 ms, and that now has the `stored` ones."""
    bucket = Mock(NodeStore, store_id=LOCAL, readers=us.store.readers)
    bucket.listed_ms.return_value = 1
    bucket.listed_with_prefix = lambda prefix: {blob.packed for blob in listed if blob.packed.startswith(prefix)}
    bucket.contains.side_effect = stored.__contains__
    return bucket


def repairer_of(bucket: NodeStore) -> Repairer:
    return Repairer("us", bucket, StoreListing(bucket), CacheIndex())


async def test_each_listing_of_a_bucket_is_checked_once(us: RegionNode) -> None:
    stored = list(LOST)
    bucket = bucket_with(us, LOST[1:], stored)
    repairer = repairer_of(bucket)
    for _ in range(2):
        await repairer._scan(Mock(), us.read)
    assert (repairer.report.compared_ms, repairer.report.missing, bucket.contains.call_count) == (1, 0, 1)

    del stored[0]
    bucket.listed_ms.return_value = 2
    await repairer._scan(Mock(), us.read)
    assert (repairer.report.compared_ms, repairer.report.missing) == (2, 1)


async def test_bucket_is_compared_again_after_a_snapshot(us: RegionNode, tmp_path: Path) -> None:
    repairer = repairer_of(bucket_with(us, LOST[1:], LOST[1:]))
    with closing(StateNode(tmp_path / "lagging")) as lagging:
        read = StandaloneConsistency(lagging.views).read
        lagging.apply(record(STORES[0]))
        await repairer._scan(Mock(), read)
        assert (repairer.report.missing, repairer.report.unknown) == (0, 0)

        lagging.state.install(snapshot_of(us.node.state, tmp_path / "snapshot"))
        await repairer._scan(Mock(), read)
        assert (repairer.report.missing, repairer.report.unknown) == (1, 0)
