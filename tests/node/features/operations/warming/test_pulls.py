"""Counting the pulls in a member's file."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from consensus.system import clock
from node.cluster.client import UnreachableMember
from node.config.schema import Config, NodeConfig
from node.features.identity.pulls import file as pulls_file
from node.features.operations.warming import pulls
from node.replicator.incoming import USAGE_FILE
from replication.placement.planner import ClusterMember
from tests.support.gateway.pulls import pull_of, record_pulls

DIGEST = "sha256:" + "d" * 64


async def collect(config: Config, since_ms: int) -> pulls.PullStatistics:
    return await pulls.collect_pulls(config, Mock(), [ClusterMember("eu-1", "eu", "")], since_ms)


@pytest.fixture
def config(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Config:
    monkeypatch.setattr(pulls_file, "FLUSH_SECONDS", 0)
    return Config(node=NodeConfig(name="eu-1", region="eu", data_dir=str(tmp_path)))


async def test_only_recent_uses_count_and_each_once_across_pages(
    config: Config, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pulls, "IMAGES_PER_PAGE", 1)
    now_ms = clock.wall_ms()
    monkeypatch.setattr(clock, "wall_ms", lambda: now_ms)
    record_pulls(config.data, pull_of("a", DIGEST))
    now_ms += 2 * 86_400_000
    record_pulls(config.data, pull_of("old", DIGEST))
    now_ms += 1000
    record_pulls(config.data, *[pull_of(name, DIGEST) for name in "abaca"], pull_of("b", DIGEST, "anonymous"))
    record_pulls(config.data, pull_of("resolved", DIGEST, is_head=True), pull_of("pushed", DIGEST, is_use=False))

    statistics = await collect(config, now_ms)
    assert statistics.counts == {("a", DIGEST): 3, ("b", DIGEST): 2, ("c", DIGEST): 1, ("resolved", DIGEST): 1}
    assert statistics.unavailable == statistics.warnings == []


async def test_silent_member_is_a_problem_unless_it_is_an_edge(config: Config) -> None:
    cluster = Mock(call=AsyncMock(return_value=UnreachableMember("", "", "timeout")))
    members = [ClusterMember("us-1", "us", ""), ClusterMember("shop-1", "shop", "", is_full_region=False)]
    statistics = await pulls.collect_pulls(config, cluster, members, 0)
    reason = "are unavailable: it did not respond (timeout)"
    assert statistics.unavailable == [f"the pull statistics of us-1 in region us {reason}"]
    assert statistics.warnings == [f"the pull statistics of shop-1 in region shop {reason}"]


async def test_expired_and_unreadable_pulls_are_reported(config: Config) -> None:
    (warning,) = (await collect(config, 0)).warnings
    assert warning.startswith("the pull statistics of eu-1 in region eu are complete only since")
    (config.data / USAGE_FILE).write_bytes(b"corrupt" * 1000)
    (problem,) = (await collect(config, 0)).unavailable
    assert "are unavailable: its file of pulls is unreadable" in problem
