"""Tests of cache eviction on two nodes.

A cached blob is evicted only if a recorded location confirms that it has it.
"""

from __future__ import annotations

import logging
from collections.abc import Collection
from typing import Any

import pytest

from consensus.model.names import Digest
from consensus.system import clock
from node import pace
from node.registry.remote import blobs
from node.replicator import eviction
from node.storage.filesystem import FilesystemStore
from tests.support.content import noise
from tests.support.gateway.cluster import REPOSITORY, ClusterNode, InProcessCluster, two_regions
from tests.support.http_server import on_uvloop
from tests.support.waiting import until

pytestmark = pytest.mark.e2e

SIZE = 1000


class EvictorControl:
    """Controls the age of blobs, and tracks the scans of the cache evictor in `us`.

    Every blob is too young to be evicted until the test calls `age_blobs`.
    """

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._monkeypatch = monkeypatch
        self._scans_started = 0
        run_round = eviction.CacheEvictor._run_round

        async def counted_scan(evictor: eviction.CacheEvictor, reader: Any) -> Any:
            self._scans_started += evictor._region == "us"
            return await run_round(evictor, reader)

        monkeypatch.setattr(eviction.CacheEvictor, "_run_round", counted_scan)
        monkeypatch.setattr(eviction, "MIN_AGE_SECONDS", 100.0)
        monkeypatch.setattr(eviction, "SCAN_SECONDS", 0.1)
        monkeypatch.setattr(pace, "EVICTION_SHARD", pace.Pace(1))

    def age_blobs(self) -> None:
        """Advance the wall clock, so that all current and future blobs are old enough to be evicted."""
        wall_ms = clock.wall_ms
        self._monkeypatch.setattr(clock, "wall_ms", lambda: wall_ms() + 200_000)

    async def wait_for_round(self) -> None:
        """Wait until a new scan has started, and the evictions that follow from it have finished."""
        target = self._scans_started + 2
        await until(lambda: self._scans_started >= target)


async def pull(node: ClusterNode, *digests: str) -> None:
    for digest in digests:
        (await node.client.get(f"/v2/{REPOSITORY}/blobs/{digest}")).raise_for_status()


async def read(node: ClusterNode, touched: list[Digest], digest: str) -> None:
    """Pull the blob and wait until its read time is updated. Reads that are reported in one batch have no order."""
    touched.clear()
    await pull(node, digest)
    await until(lambda: Digest.parse(digest) in touched)
    assert await node.wait_for_blob(digest)


async def stored_blobs(node: ClusterNode, *digests: str) -> set[str]:
    return {digest for digest in digests if await node.has_blob(digest)}


@on_uvloop
async def test_least_recently_read_blobs_are_evicted_only_if_origin_confirms(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(blobs, "REPORT_INTERVAL_SECONDS", 0.01)
    evictor = EvictorControl(monkeypatch)
    cluster.sections["storage"] = {"cache_max_bytes": 3 * SIZE}
    touched, original_touch = list[Digest](), FilesystemStore.touch

    def recording_touch(store: FilesystemStore, digests: Collection[Digest]) -> None:
        original_touch(store, digests)
        touched.extend(digests)

    monkeypatch.setattr(FilesystemStore, "touch", recording_touch)
    async with two_regions(cluster) as (eu, us):
        contents = [noise(SIZE, number) for number in range(5)]
        digests = [await eu.push(content) for content in contents]
        for content in contents:
            await us.record_blob(content, eu.store_id)
        own = await us.push(noise(SIZE, "pushed to us"))
        for digest in (*digests, digests[0]):
            await read(us, touched, digest)
        await evictor.wait_for_round()  # A scan that started earlier may have an outdated order of reads.
        evictor.age_blobs()
        await evictor.wait_for_round()
        found = await stored_blobs(us, own, *digests)
        assert len(found) <= 4
        assert {own, digests[0], digests[4]} <= found
        caplog.clear()
        await eu.stop_peer_api()
        with caplog.at_level(logging.WARNING):
            for content, digest in zip(contents[1:4], digests[1:4], strict=True):
                file = us.directory / "content"
                file.write_bytes(content)
                us.blobs.adopt(file, Digest.parse(digest), SIZE)
            await evictor.wait_for_round()
        assert "cache_over_limit" in caplog.messages
        assert len(await stored_blobs(us, own, *digests)) == 6


@on_uvloop
async def test_node_evicts_nothing_unless_metadata_is_caught_up(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A push in another region may rely on this node's copy, and the log may have recorded that since."""
    evictor = EvictorControl(monkeypatch)
    cluster.sections["storage"] = {"cache_max_bytes": SIZE}
    async with two_regions(cluster) as (eu, us):
        await us.metadata_server.aclose()
        contents = [noise(SIZE, number) for number in range(5)]
        digests = [await eu.push(content) for content in contents]
        for content in contents:
            await us.record_blob(content, eu.store_id)
        await pull(us, *digests)
        assert all([await us.wait_for_blob(digest) for digest in digests])
        evictor.age_blobs()
        await evictor.wait_for_round()
        assert len(await stored_blobs(us, *digests)) == 5
