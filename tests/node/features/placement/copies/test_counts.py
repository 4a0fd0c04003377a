"""The counts that follow changes agree with a scan of all blobs."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from random import Random
from unittest.mock import AsyncMock

import pytest

from node.config.schema import Config, NodeConfig
from node.features.placement.copies import api, counts, queries
from node.features.placement.copies.counts import current_counts, save_counts
from node.metadata.consistency import StandaloneConsistency
from node.runtime.launch import BLOB_COUNTS_FILE
from replication.placement.planner import ClusterMember, Layout
from tests.support.consensus.state_node import STORES, StateNode, record
from tests.support.storage.histories import random_history


@pytest.fixture
def config(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Config:
    monkeypatch.setattr(queries, "PAGE_SIZE", 2)
    monkeypatch.setattr(queries, "throttle", AsyncMock())
    return Config(node=NodeConfig(runtime_dir=str(tmp_path)))


@pytest.mark.e2e
@pytest.mark.parametrize("seed", range(5))
async def test_random_histories_and_layouts(
    tmp_path: Path, config: Config, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    monkeypatch.setattr(api, "MAX_EXAMINED_BLOBS", 0)  # Blobs without a manifest then count as lost, too.
    random = Random(seed)
    with closing(StateNode(tmp_path / "state")) as node:
        read = StandaloneConsistency(node.views).read
        for _ in random_history(node, random, tmp_path):
            followed = await current_counts(config, read)
            if random.random() < 0.7:
                save_counts(config, followed)
            scanned = [group async for group in queries.scan(read)]
            assert {*followed.groups()} == {group[:4] for group in scanned}

            stores = set(random.sample(STORES, random.randint(1, 3)))
            reachable = {store for store in sorted(stores) if random.random() < 0.5}
            layout = Layout(tuple(ClusterMember(store, store, store, store in reachable) for store in stores))
            report = await api.assess(read, AsyncMock(), layout, followed)
            only_stored = {group for group in scanned if len(group.stores & stores) == 1}
            only_reachable = {group for group in scanned if len(group.stores & reachable) == 1}
            assert report.single_copy_blobs == sum(group.blobs for group in only_stored | only_reachable)
            assert report.lost_blobs == sum(group.blobs for group in scanned if not group.stores & stores)
            unreadable = sum(group.blobs for group in scanned if not group.stores & reachable)
            assert report.unreachable_blobs == unreadable - report.lost_blobs


async def test_only_changed_pages_are_read_unless_the_file_is_damaged(
    tmp_path: Path, config: Config, monkeypatch: pytest.MonkeyPatch
) -> None:
    with closing(StateNode(tmp_path / "state")) as node:
        read = StandaloneConsistency(node.views).read
        node.apply(record())
        save_counts(config, await current_counts(config, read))
        read_page = AsyncMock(wraps=queries.read_page)
        monkeypatch.setattr(counts, "read_page", read_page)

        node.apply(record(STORES[1], count=1))
        followed = await current_counts(config, read)
        read_page.assert_awaited_once_with(read, 0)

        (tmp_path / BLOB_COUNTS_FILE).write_bytes(b"damaged")
        assert await current_counts(config, read) == followed
