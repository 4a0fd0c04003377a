"""Tests for cache eviction with a fake peer. tests/e2e/cluster/test_eviction.py uses real members."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import msgspec
import pytest

from consensus.model.names import StoreId
from consensus.model.policy import DurabilityRule, ReplicationPolicy
from consensus.state.commands.blobs import BlobDescriptor, RecordBlobs
from consensus.system import clock, disk
from node import pace
from node.cluster.store_listing import StoreListing
from node.config.schema import Config, StorageConfig
from node.metadata.consistency import StandaloneConsistency
from node.replicator.eviction import CacheEvictor
from node.schemas.replication import BlobPresence, DigestsRequest
from node.storage.filesystem import FilesystemStore
from node.telemetry import metrics
from replication.peers.directory import PeerDirectory, PeerIdentity
from replication.peers.messages import PeerRequest, PeerResponse
from replication.placement.eviction import CachedBlob, least_recently_read
from tests.support.gateway.policy import replace_policy, write_grace_period
from tests.support.registries import APP
from tests.support.storage.garbage import StoreWithLog, store_with_log
from tests.support.storage.suite import push
from tests.support.waiting import until

REMOTE_STORE = StoreId("e" * 32)


class ConfirmingPeer:
    """A fake peer that reports every requested blob as present."""

    def __init__(self) -> None:
        self.directory = PeerDirectory(["eu"], self._identity)
        self.request_count = 0

    async def _identity(self, member: str) -> PeerIdentity:
        return PeerIdentity(member, "1" * 32, REMOTE_STORE, "eu")

    async def request(self, member: str, request: PeerRequest) -> PeerResponse:
        assert request.body
        self.request_count += 1
        query = msgspec.json.decode(request.body, type=DigestsRequest)
        presence = BlobPresence(
            member=member,
            region="eu",
            store_id=REMOTE_STORE,
            present=query.digests,
            in_flight=(),
            waiting=(),
            failures=(),
            has_report=False,
        )
        return PeerResponse(200, [], msgspec.json.encode(presence))


class CaughtUpStatus:
    """The status of a node that has applied all committed entries."""

    caught_up = True


async def get_status() -> CaughtUpStatus:
    return CaughtUpStatus()


@asynccontextmanager
async def running_evictor(
    node: StoreWithLog, grace_seconds: float, max_bytes: int = 1
) -> AsyncIterator[ConfirmingPeer]:
    """Run an evictor whose cache by default has no room for any blob."""
    assert isinstance(node.store, FilesystemStore)
    await node.log.propose(write_grace_period(grace_seconds))
    peer, settings = (
        ConfirmingPeer(),
        Config(storage=StorageConfig(cache_max_bytes=max_bytes)),
    )
    task = asyncio.create_task(
        CacheEvictor(
            "us",
            StoreListing(node.store),
            node.store,
            peer,
            settings,
            get_status=get_status,
            on_required_evicted=lambda: None,
        ).run(StandaloneConsistency(node.views).read)
    )
    try:
        yield peer
    finally:
        task.cancel()
        await asyncio.wait([task])


async def test_copy_is_kept_while_push_may_depend_on_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A push may count the copy towards its quorum until the policy's deadline, even after the GC grace period."""
    monkeypatch.setattr(pace, "EVICTION_SHARD", pace.Pace(1))
    now_ms = clock.wall_ms()
    long_deadline = ReplicationPolicy(
        durability=(DurabilityRule(repositories=("**",), copies=2, wait_on_push=True, deadline_seconds=600),)
    )
    async with store_with_log(tmp_path) as node:
        digest = await push(node.stores(), b"content")
        await node.log.propose(RecordBlobs(APP, REMOTE_STORE, (BlobDescriptor(digest, len(b"content")),)))
        await node.log.propose(replace_policy(node.views, long_deadline))
        monkeypatch.setattr(clock, "wall_ms", lambda: now_ms + 600_000)
        async with running_evictor(node, grace_seconds=0.1) as peer:
            await until(lambda: peer.request_count > 2)
            assert node.store.contains(digest)
            await node.log.propose(replace_policy(node.views, ReplicationPolicy()))
            await until(lambda: not node.store.contains(digest))


async def test_damaged_entries_do_not_stop_eviction(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(pace, "EVICTION_SHARD", pace.Pace(1))
    async with store_with_log(tmp_path) as node:
        digest, stuck = await push(node.stores(), b"content"), await push(node.stores(), b"cannot be removed")
        for each in (digest, stuck):
            await node.log.propose(RecordBlobs(APP, REMOTE_STORE, (BlobDescriptor(each, len(b"content")),)))
        assert isinstance(node.store, FilesystemStore)
        node.store.path(stuck).unlink()
        node.store.path(stuck).mkdir()
        directory = node.store.path(digest).parent
        damaged = directory / (digest.hex[:2] + 62 * "0")
        damaged.symlink_to(damaged)
        other = directory.with_name("00" if directory.name != "00" else "01")
        other.rmdir()
        other.touch()
        async with running_evictor(node, grace_seconds=0.1):
            await until(lambda: not node.store.contains(digest))
    (warning,) = [record for record in caplog.records if record.message == "directory_unreadable"]
    assert str(other) in vars(warning)["reason"]


async def test_unknown_blob_is_not_a_cached_copy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pace, "EVICTION_SHARD", pace.Pace(1))
    async with store_with_log(tmp_path) as node:
        await push(node.stores(), b"unknown")
        cached = await push(node.stores(), b"content")
        await node.log.propose(RecordBlobs(APP, REMOTE_STORE, (BlobDescriptor(cached, len(b"content")),)))
        async with running_evictor(node, grace_seconds=600) as peer:
            await until(lambda: peer.request_count > 0)
    (sample,) = next(iter(metrics.CACHE_BYTES.collector.collect())).samples
    assert sample.value == len(b"content")


async def test_fast_clock_does_not_age_a_copy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pace, "EVICTION_SHARD", pace.Pace(1))
    now_ms = clock.wall_ms()
    async with store_with_log(tmp_path) as node:
        digest = await push(node.stores(), b"content")
        await node.log.propose(RecordBlobs(APP, REMOTE_STORE, (BlobDescriptor(digest, len(b"content")),)))
        monkeypatch.setattr(clock, "wall_ms", lambda: now_ms + 86_400_000)
        monkeypatch.setattr(clock, "cluster_ms", lambda: now_ms)
        async with running_evictor(node, grace_seconds=0.1) as peer:
            await until(lambda: peer.request_count > 1 or not node.store.contains(digest))
        assert node.store.contains(digest)


async def test_reads_in_one_report_keep_their_order(tmp_path: Path) -> None:
    async with store_with_log(tmp_path) as node:
        assert isinstance(node.store, FilesystemStore)
        digests = [await push(node.stores(), b"blob %d" % number) for number in range(10)]
        digests.sort(reverse=True)  # Blobs with equal times would be evicted in the opposite order.
        node.store.touch(digests)
        cached = [CachedBlob(read_at, digest, size) for digest, size, read_at in node.store.access_times(digests)]
    assert [blob.digest for blob in least_recently_read(cached, len(cached))] == digests


async def test_cache_without_a_limit_is_evicted_when_space_is_low(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pace, "EVICTION_SHARD", pace.Pace(1))
    monkeypatch.setattr("node.replicator.eviction.SPACE_CHECK_SECONDS", 0.001)
    now_ms = clock.wall_ms()
    measurements: list[int] = []

    def measure(_: Path) -> int:
        is_low = len(measurements) >= 5
        measurements.append(peer.request_count)
        return StorageConfig().min_free_bytes * (2 if is_low else 3)

    async with store_with_log(tmp_path) as node:
        digest = await push(node.stores(), b"content")
        await node.log.propose(RecordBlobs(APP, REMOTE_STORE, (BlobDescriptor(digest, len(b"content")),)))
        monkeypatch.setattr(clock, "wall_ms", lambda: now_ms + 3_600_000)
        monkeypatch.setattr(clock.ClockJumps, "steady_seconds", lambda _: 86_400.0)
        monkeypatch.setattr(disk, "free_bytes", measure)
        async with running_evictor(node, grace_seconds=3600, max_bytes=0) as peer:
            await until(lambda: not node.store.contains(digest))
        assert measurements[:6] == [0] * 6  # No eviction was prepared while there was enough space.
