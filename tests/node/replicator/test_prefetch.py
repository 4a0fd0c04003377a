"""Tests for the prefetcher, and for how its pull model survives a restart."""

from __future__ import annotations

import json
import logging
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from consensus.model.names import Digest, StoreId
from consensus.model.policy import ReplicationPolicy
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.replicator import prefetch
from node.replicator.prefetch import PREFETCH_PRIORITY, Prefetcher
from node.storage.filesystem import FilesystemStore
from replication.placement.backlog import PlannedFetch
from tests.support.consensus.manifests import apply_image
from tests.support.consensus.policies import prefetch_rules
from tests.support.consensus.state_node import StateNode
from tests.support.content import typed_digest
from tests.support.gateway.policy import replace_policy
from tests.support.storage.file_stores import add_blob

PREFETCH_POLICY = ReplicationPolicy(prefetch=prefetch_rules("team/*"))
NO_PREFETCH = ReplicationPolicy()


@pytest.fixture
def node(tmp_path: Path) -> Iterator[StateNode]:
    with closing(StateNode(tmp_path / "state")) as opened:
        yield opened


@pytest.fixture
def store(tmp_path: Path) -> Iterator[FilesystemStore]:
    with closing(FilesystemStore.at(tmp_path / "blobs", store_id=StoreId("c" * 32), min_free_bytes=0)) as opened:
        yield opened


async def planned_digests(
    prefetcher: Prefetcher,
    node: StateNode,
    policy: ReplicationPolicy = PREFETCH_POLICY,
    *,
    since: ReplicationPolicy | None = None,
) -> set[Digest]:
    """Return the digests that the prefetcher plans under `policy`.

    If `since` is given, that policy has become active after the caller read `policy`.
    """
    active = node.views.read_blocking(ReadTxn.policy)
    if active.policy != (since or policy):
        node.apply(replace_policy(node.views, since or policy))

    def read[T](function: Callable[[ReadTxn], T]) -> Awaitable[T]:
        async def run() -> T:
            return node.views.read_blocking(function)

        return run()

    fetches: list[PlannedFetch] = await prefetcher.plan(read, policy, node.state.applied)
    assert all(fetch.priority == PREFETCH_PRIORITY for fetch in fetches)
    return {fetch.digest for fetch in fetches}


async def test_saved_model_prefetches_image_until_it_is_pulled(
    node: StateNode, store: FilesystemStore, tmp_path: Path
) -> None:
    prefetcher = Prefetcher("us", tmp_path / "pull-model", store)
    assert await planned_digests(prefetcher, node) == set()
    apply_image(node, b"one", "v1")
    assert await planned_digests(prefetcher, node) == set()
    prefetcher.record_reads([("team/app", typed_digest(b"one"))])
    await prefetcher.save()
    apply_image(node, b"two", "v2")
    restarted = Prefetcher("us", tmp_path / "pull-model", store)
    expected = {typed_digest(b"two"), typed_digest(b"layer")}
    assert await planned_digests(restarted, node) == expected
    assert await planned_digests(restarted, node) == expected
    assert await planned_digests(restarted, node, NO_PREFETCH) == set()
    assert await planned_digests(restarted, node) == expected
    (stats,) = restarted.pull_stats("team/app")
    assert (stats.tags, stats.pushes, stats.pulled, stats.wait_seconds) == ("v#", 1, 1, 0)
    restarted.record_reads([("team/app", typed_digest(b"two"))])
    assert await planned_digests(restarted, node) == set()


async def test_large_image_is_prefetched_in_several_steps(
    node: StateNode, store: FilesystemStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(prefetch, "MAX_BLOBS_PER_STEP", 1)
    prefetcher = Prefetcher("us", tmp_path / "pull-model", store)
    await planned_digests(prefetcher, node)
    apply_image(node, b"one", "v1")
    await planned_digests(prefetcher, node)
    prefetcher.record_reads([("team/app", typed_digest(b"one"))])
    apply_image(node, b"two", "v2")
    missing = {typed_digest(content): content for content in (b"two", b"layer")}
    while missing:
        (planned,) = await planned_digests(prefetcher, node)
        add_blob(store, missing.pop(planned))


async def test_region_whose_rule_was_deleted_prefetches_nothing(
    node: StateNode, store: FilesystemStore, tmp_path: Path
) -> None:
    prefetcher = Prefetcher("us", tmp_path / "pull-model", store)
    await planned_digests(prefetcher, node)
    apply_image(node, b"one", "v1")
    await planned_digests(prefetcher, node)
    prefetcher.record_reads([("team/app", typed_digest(b"one"))])
    apply_image(node, b"two", "v2")
    assert await planned_digests(prefetcher, node, since=NO_PREFETCH) == set()


async def test_pushes_during_long_downtime_are_ignored(
    node: StateNode, store: FilesystemStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    prefetcher = Prefetcher("us", tmp_path / "pull-model", store)
    await planned_digests(prefetcher, node)
    await prefetcher.save()
    apply_image(node, b"one", "v1")
    later = clock.wall_ms() + prefetch.MAX_DOWNTIME_MS + 1
    monkeypatch.setattr(clock, "wall_ms", lambda: later)
    restarted = Prefetcher("us", tmp_path / "pull-model", store)
    await planned_digests(restarted, node)
    assert restarted.pull_stats("team/app") == []


@pytest.mark.parametrize("content", [b"", b"nonsense", json.dumps([1, 2, "x"]).encode(), b"\x93\x01\x02\xc4\x01x"])
async def test_corrupt_model_file_is_reset(
    content: bytes, node: StateNode, store: FilesystemStore, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "pull-model").write_bytes(content)
    with caplog.at_level(logging.WARNING):
        prefetcher = Prefetcher("us", tmp_path / "pull-model", store)
    assert [record.message for record in caplog.records] == ["pull_model_reset"]
    await planned_digests(prefetcher, node)
    apply_image(node, b"one", "v1")
    await planned_digests(prefetcher, node)
    assert len(prefetcher.pull_stats("team/app")) == 1
