"""Tests that the remaining bytes are counted over all the metadata, although the backlog holds only a part."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path

import pytest
from msgspec.structs import replace

from consensus.model.names import StoreId
from consensus.model.policy import ReplicationPolicy, ReplicationRule
from node.replicator.backlog_estimate import BacklogEstimator
from node.storage.filesystem import FilesystemStore
from replication.placement.backlog import Backlog, PlannedFetch
from tests.support.consensus.state_node import StateNode, put, record
from tests.support.consensus.strategies import BLOBS
from tests.support.gateway.policy import replace_policy
from tests.support.waiting import until

RULE = ReplicationRule(name="releases", repositories=("**",), tags=("v*",), regions=("us",))


@pytest.fixture
def node(tmp_path: Path) -> Iterator[StateNode]:
    with closing(StateNode(tmp_path / "state")) as opened:
        yield opened


@pytest.fixture
def store(tmp_path: Path) -> Iterator[FilesystemStore]:
    with closing(FilesystemStore.at(tmp_path / "blobs", store_id=StoreId("c" * 32), min_free_bytes=0)) as opened:
        yield opened


async def test_estimate_counts_all_required_missing_bytes(
    node: StateNode, store: FilesystemStore, tmp_path: Path
) -> None:
    node.apply(record())
    node.apply(put(b"layered", "v1"))
    node.apply(put(b"signature"))
    node.apply(replace_policy(node.views, ReplicationPolicy(rules=(RULE,))))
    required_bytes = sum(blob.size_bytes for blob in BLOBS[:3])
    backlog, estimator = Backlog(capacity=4), BacklogEstimator("us", tmp_path / "state", store)
    backlog.add([PlannedFetch(BLOBS[0].digest, BLOBS[0].size_bytes)], 0.0)
    estimator.update(backlog, complete=False)
    assert estimator.remaining(backlog) == (None, None)
    running = asyncio.create_task(estimator.run())
    try:
        await until(lambda: estimator.remaining(backlog)[0] is not None)
        assert estimator.remaining(backlog) == (required_bytes, None)
        backlog.next(0.0, 0)
        backlog.on_finished(BLOBS[0].digest, stored=True, now=1.0)
        estimator.update(backlog, complete=False)
        assert estimator.remaining(backlog)[0] == required_bytes - BLOBS[0].size_bytes
        node.apply(replace_policy(node.views, ReplicationPolicy(rules=(replace(RULE, tags=("never",)),))))
        estimator.reset()
        estimator.update(backlog := Backlog(capacity=4), complete=False)
        await until(lambda: estimator.remaining(backlog) == (0, 0.0))
        estimator.update(backlog, complete=True)
        assert estimator.remaining(backlog) == (0, 0.0)
    finally:
        running.cancel()
        with suppress(asyncio.CancelledError):
            await running
