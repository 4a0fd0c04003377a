"""Counting the pulls in a member's audit files."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from consensus.system import clock
from node.cluster.client import UnreachableMember
from node.config.schema import AuditConfig, Config, NodeConfig
from node.features.operations.warming import pulls
from node.telemetry.audit import AuditType
from replication.placement.planner import ClusterMember
from tests.support.gateway.audit import record

PULL = AuditType.MANIFEST_PULLED


async def collect(config: Config, since_ms: int) -> pulls.PullStatistics:
    return await pulls.collect_pulls(config, Mock(), [ClusterMember("eu-1", "eu", "")], since_ms)


@pytest.fixture
def config(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Config:
    monkeypatch.setattr(pulls, "FLUSH_SECONDS", 0)
    return Config(node=NodeConfig(name="eu-1", region="eu", data_dir=str(tmp_path)))


async def test_only_recent_downloads_count_and_each_once_across_pages(
    config: Config, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pulls, "SCAN_RESULT_BYTES", 1)
    monkeypatch.setattr(pulls, "IMAGES_PER_PAGE", 1)
    now_ms = clock.wall_ms()
    monkeypatch.setattr(clock, "wall_ms", lambda: now_ms)
    record(config, (PULL, "ann", "old"), digest="d")
    now_ms += 1000
    record(config, *[(PULL, "ann", name) for name in "abaca"], (PULL, "anonymous", "b"), digest="d")
    record(config, (AuditType.BLOB_PULLED, "ann", "blob"), digest="d")
    record(config, (PULL, "ann", "resolved"), digest="d", detail="HEAD")
    record(config, (PULL, "ann", "warned"), digest="d", detail="admission warning: it is not signed")

    statistics = await collect(config, now_ms)
    assert statistics.counts == {("a", "d"): 3, ("b", "d"): 2, ("c", "d"): 1, ("warned", "d"): 1}
    assert statistics.unavailable == statistics.warnings == []


async def test_silent_member_is_a_problem_unless_it_is_an_edge(config: Config) -> None:
    cluster = Mock(call=AsyncMock(return_value=UnreachableMember("", "", "timeout")))
    members = [ClusterMember("us-1", "us", ""), ClusterMember("shop-1", "shop", "", is_full_region=False)]
    statistics = await pulls.collect_pulls(config, cluster, members, 0)
    reason = "are unavailable: it did not respond (timeout)"
    assert statistics.unavailable == [f"the pull statistics of us-1 in region us {reason}"]
    assert statistics.warnings == [f"the pull statistics of shop-1 in region shop {reason}"]


async def test_expired_and_disabled_files_are_reported(config: Config) -> None:
    (warning,) = (await collect(config, 0)).warnings
    assert warning.startswith("the pull statistics of eu-1 in region eu are complete only since")
    (problem,) = (await collect(Config(node=config.node, audit=AuditConfig(enabled=False)), 0)).unavailable
    assert problem.endswith("are unavailable: it records no pulls, because audit.enabled is false")
