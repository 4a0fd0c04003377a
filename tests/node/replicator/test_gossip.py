"""Tests for how the replicator scans its own store and advertises the cached blobs."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock

import apsw
import msgspec
import pytest

from consensus.log.standalone import StandaloneLog
from consensus.model.names import Digest, RepositoryName, StoreId
from consensus.proposer import Proposer
from consensus.replica import Replica
from consensus.state.commands.blobs import BlobDescriptor, RecordBlobs
from consensus.state.machine import StateMachine
from consensus.system import sqlite
from node import pace
from node.cluster.inventory_db import Inventory, inventory_file, read_inventory_page
from node.cluster.store_listing import StoreListing
from node.config.schema import Config
from node.metadata.background_reads import ReaderPool, background_reader
from node.metadata.watch import StateWatch
from node.replicator import gossip, process
from node.replicator.gossip import InventoryIndex, run_gossip
from node.replicator.locations import BlobLocations
from node.runtime.launch import ProcessSpec
from node.runtime.service import background
from node.storage.filesystem import FilesystemStore
from replication.peers.client import PeerClient
from tests.support.storage.file_stores import add_blob
from tests.support.waiting import until

pytestmark = pytest.mark.e2e

STORE = StoreId("a" * 32)


@asynccontextmanager
async def scanning_index(directory: Path) -> AsyncIterator[tuple[InventoryIndex, FilesystemStore, Proposer]]:
    """Yield the inventory of a new store that is scanned continuously, the store, and a proposer."""
    (directory / "state").mkdir(parents=True)
    log = StandaloneLog.open(directory / "wal")
    blobs = FilesystemStore.at(directory / "blobs", store_id=STORE, min_free_bytes=0)
    (directory / "inventory").mkdir()
    with (
        closing(StateMachine.open(directory / "state", "c" * 32)) as state,
        closing(blobs),
        background_reader(directory / "state") as read,
    ):
        async with Replica.open(log, state) as replica:
            index = InventoryIndex(directory / "inventory" / "1.sqlite", blobs, ThreadPoolExecutor(1))
            scan_task = asyncio.create_task(index.scan_loop(StoreListing(blobs), read))
            try:
                yield index, blobs, Proposer(replica, "test")
            finally:
                scan_task.cancel()
                await asyncio.wait([scan_task])
                index.close()
        await log.close()


async def until_advertised(index: InventoryIndex, *digests: Digest) -> None:
    """Wait until exactly these blobs are advertised."""

    def advertised() -> set[bytes]:
        return index._inventory.advertised_with_prefix(b"")

    async def matches() -> bool:
        return await index._run(advertised) == {digest.packed for digest in digests}

    await until(matches)


@pytest.fixture(autouse=True)
def fast_scans(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gossip, "SCAN_INTERVAL_SECONDS", 0.02)
    monkeypatch.setattr(pace, "INVENTORY_SCAN", pace.Pace(1))


async def test_only_blobs_not_recorded_in_log_are_advertised(tmp_path: Path) -> None:
    async with scanning_index(tmp_path) as (index, blobs, proposer):
        cached = [add_blob(blobs, b"copy %d" % number) for number in range(10)]
        await until_advertised(index, *cached)
        pushed = add_blob(blobs, b"pushed")
        await until_advertised(index, *cached, pushed)  # The log does not record the pushed blob yet.
        descriptor = BlobDescriptor(pushed, 6)
        await proposer.propose(RecordBlobs(RepositoryName("team/app"), STORE, (descriptor,)))
        await proposer.propose(
            RecordBlobs(RepositoryName("team/app"), StoreId("b" * 32), (BlobDescriptor(cached[0], 6),))
        )
        await until_advertised(index, *cached)
        await blobs.delete(cached[4])
        await until_advertised(index, *cached[:4], *cached[5:])
        index.record_stored(cached[4])  # The blob is not really there, so a scan removes it again.
        await until_advertised(index, *cached[:4], *cached[5:])
        add_blob(blobs, b"copy 4")
        await until_advertised(index, *cached)


async def test_scan_resumes_after_failure(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(shard: int) -> None:
        raise OSError("injected failure")

    monkeypatch.setattr(gossip, "MAX_BACKOFF_SECONDS", 0.02)
    async with scanning_index(tmp_path) as (index, blobs, _):
        copy = add_blob(blobs, b"copy")
        await until_advertised(index, copy)
        directory = blobs.directory / "sha512" / "00"
        directory.rename(directory.with_name("away"))
        add_blob(blobs, b"another")
        await until(lambda: "blobs_removed" in caplog.text)  # The store recreates the directory.
        directory.with_name("away").rename(directory)
        await until_advertised(index, copy, another := add_blob(blobs, b"another"))
        with monkeypatch.context() as patch:
            patch.setattr(blobs, "shard_version", fail)
            await until(lambda: "inventory_scan_failed" in caplog.text)
        await until_advertised(index, copy, another, add_blob(blobs, b"third"))


async def test_opening_inventory_is_retried_and_logged_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gossip, "TICK_SECONDS", 0.01)
    monkeypatch.setattr(gossip, "MAX_BACKOFF_SECONDS", 0.03)
    async with scanning_index(tmp_path / "node") as (_, blobs, _):
        spec = process_spec(tmp_path / "node")
        directory = tmp_path / "node" / "inventory"
        directory.rename(tmp_path / "away")
        directory.write_text("in the way")
        copy = add_blob(blobs, b"copy")
        async with (
            no_peers() as peers,
            running_gossip(
                spec, blobs, peers, lambda: None, listing=StoreListing(blobs), watch=MagicMock(StateWatch)
            ) as cached,
        ):
            await until(lambda: caplog.records)
            await asyncio.sleep(0.1)  # The retries during this time must not be logged.
            cached.record_stored(copy)
            assert cached.locations(copy) == []
            assert [each.message for each in caplog.records] == ["inventory_failed"]
            directory.unlink()
            await until(lambda: is_advertised(inventory_file(spec.config, "2"), copy))
            with closing(sqlite.connect(inventory_file(spec.config, "2"))) as other:
                other.execute("INSERT INTO members VALUES (1, 'us', ?, '', 0, 0, 0, 0, 0)", ("b" * 32,))
                other.execute("INSERT INTO copies VALUES (?, 1, 0)", (copy.packed,))
            assert cached.locations(copy) == ["b" * 32]
        assert [each.message for each in caplog.records] == ["inventory_failed"]


async def test_unexpected_gossip_error_stops_process(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def failing_scan(self: InventoryIndex, *_: object) -> None:
        raise RuntimeError("unexpected error")

    monkeypatch.setattr(InventoryIndex, "scan_loop", failing_scan)
    async with scanning_index(tmp_path / "node") as (_, blobs, _), no_peers() as peers:
        stopping = asyncio.Event()
        async with running_gossip(
            process_spec(tmp_path / "node"),
            blobs,
            peers,
            stopping.set,
            listing=StoreListing(blobs),
            watch=MagicMock(StateWatch),
        ):
            await until(stopping.is_set)
        assert [each.message for each in caplog.records] == ["replicator_failed"]
        assert "unexpected error" in caplog.text


async def test_failed_read_of_the_state_does_not_stop_the_replicator(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.metadata.jobs.MIN_RESTART_SECONDS", 0.0)
    watch = MagicMock(StateWatch)
    watch.subscribe.side_effect = [apsw.IOError("disk I/O error"), MagicMock()] * 2
    monkeypatch.setattr(process, "StateWatch", lambda *_: watch)

    async with scanning_index(tmp_path / "node") as (_, blobs, _), no_peers() as peers:
        spec = process_spec(tmp_path / "node")
        await process._wait_for_store(spec, blobs)

        stopping = asyncio.Event()
        async with running_gossip(spec, blobs, peers, stopping.set, listing=StoreListing(blobs), watch=watch):
            await until(lambda: watch.subscribe.call_count == 4)
        assert not stopping.is_set()


@pytest.mark.parametrize(("peer_count", "seconds"), [(1, 1), (2, 1), (12, 6)])
async def test_polling_rate_is_steady_and_does_not_grow_with_the_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, peer_count: int, seconds: int
) -> None:
    async with scanning_index(tmp_path) as (index, _, _), no_peers() as peers:
        peers.directory.members = [str(number) for number in range(peer_count)]
        monkeypatch.setattr(index, "_fetch_changes", AsyncMock(return_value=None))
        polling, sleep = asyncio.current_task(), asyncio.sleep
        delays: list[float] = []

        async def record_delay(delay: float) -> None:
            if asyncio.current_task() is not polling:
                await sleep(delay)
                return
            delays.append(delay)
            if len(delays) == 10:
                raise TimeoutError

        with monkeypatch.context() as patch, pytest.raises(TimeoutError):  # noqa: PT012
            patch.setattr(asyncio, "sleep", record_delay)
            patch.setattr(gossip, "clock", MagicMock(monotonic=lambda: 0.0))
            await index.poll_member("0", peers)
        assert delays == [seconds] * 10  # An older member responds at once, and must not be polled without a pause.


@asynccontextmanager
async def no_peers() -> AsyncIterator[PeerClient]:
    peers = PeerClient({}, "c" * 32, ssl.create_default_context())
    try:
        yield peers
    finally:
        await peers.close()


def process_spec(data: Path) -> ProcessSpec:
    config = msgspec.convert({"node": {"name": "eu", "data_dir": str(data)}}, Config)
    return ProcessSpec(name="x", config=config, runtime="", incarnation="2", started_ms=0, ready_descriptor=-1)


def is_advertised(file: Path, digest: Digest) -> bool:
    with suppress(sqlite.Error):
        return digest.packed in read_inventory_page(file, "", 0, 0).added
    return False


async def test_inventory_errors_are_logged_instead_of_raised(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with scanning_index(tmp_path) as (index, blobs, _):
        copy = add_blob(blobs, b"copy")
        await until_advertised(index, copy)
        index._reader.close()
        assert index.locations(copy) == ()
        assert "inventory_failed" in caplog.text

        def fail(self: Inventory, digest: bytes) -> None:
            raise apsw.IOError("database or disk is full")

        monkeypatch.setattr(Inventory, "add_copy", fail)
        index.record_stored(copy)
        await index._run(lambda: None)
        assert "disk is full" in caplog.records[-1].reason  # type: ignore[attr-defined]


@asynccontextmanager
async def running_gossip(spec, blobs, peers, on_failure, **options):
    locations = BlobLocations(blobs.store_id, ReaderPool(spec.config.data / "state"))
    async with background(run_gossip(spec, blobs, peers, locations, **options), on_failure):
        yield locations
