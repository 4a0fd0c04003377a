"""The scan of older blobs under the durability rule of a project."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from consensus.model.policy import DurabilityRule, ReplicationPolicy
from consensus.model.projects import project_of
from consensus.system.tasks import in_background
from node import pace
from node.config.schema import Config, NodeConfig
from node.features.placement.copies.controller import _CopyController
from node.features.placement.copies.copier import Copier
from node.metadata.consistency import StandaloneConsistency
from replication.placement.planner import ClusterMember, Layout
from tests.support.consensus.state_node import REPOSITORY, STORES, StateNode, record
from tests.support.waiting import until


def layout_with_rule_of(project: str) -> Layout:
    holders = tuple(ClusterMember(store, store, store) for store in STORES)
    rule = DurabilityRule(repositories=(f"{project}/**",), copies=2)
    return Layout(holders, policy=ReplicationPolicy(project_durability=(rule,)), default_copies=1)


async def test_new_rule_queues_only_the_older_blobs_of_its_project(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pace, "COPIES_REPORT", pace.Pace(1))
    with closing(StateNode(tmp_path / "state")) as node:
        node.apply(record(count=4))
        config = Config(node=NodeConfig(runtime_dir=str(tmp_path)))
        context = Mock(config=config, read_local=StandaloneConsistency(node.views).read)
        controller = _CopyController(context, Copier(context, Mock()), {}, layout_with_rule_of("other"))
        controller._stepped.set()

        async with in_background(controller._scan()):
            await until(lambda: not controller._stepped.is_set())  # The first scan has ended.
            assert not controller._copier.pending

            controller._layout = layout_with_rule_of(project_of(REPOSITORY.value))
            controller._stepped.set()
            await until(lambda: len(controller._copier.pending) == 4)
