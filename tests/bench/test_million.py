"""Tests that `bench.cluster.million` writes a log and state that a cluster member can open."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from bench.cluster.million import ManifestWorkload, copy_member_data, fill
from consensus.db import files
from consensus.raft.storage import RaftStorage
from consensus.state.machine import StateMachine

CLUSTER, OTHER = "b" * 32, "c" * 32
WORKLOAD = ManifestWorkload(150, 8192)


@pytest.fixture(autouse=True)
def small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    """Sync often enough that the small workload spans several WAL segments."""
    monkeypatch.setattr("bench.cluster.million.ENTRIES_PER_SYNC", 100)


def test_fill_writes_matching_state_and_compacted_log(tmp_path: Path) -> None:
    fill(tmp_path, CLUSTER, WORKLOAD)
    with closing(StateMachine.open(tmp_path / "state", CLUSTER)) as state:
        storage = RaftStorage.open(tmp_path / "wal", state.applied)
        assert (storage.first_index > 1, storage.last_index) == (True, state.applied)
        storage.wal.close()
    database = files.current(tmp_path / "state")
    assert database is not None
    with closing(sqlite3.connect(database)) as connection:
        assert connection.execute("SELECT count(*) FROM manifests").fetchone() == (WORKLOAD.manifests,)


def test_cached_data_can_be_copied_into_another_cluster(tmp_path: Path) -> None:
    fill(tmp_path / "filled", CLUSTER, WORKLOAD)
    copy_member_data(tmp_path / "filled", tmp_path / "cache")
    copy_member_data(tmp_path / "cache", tmp_path / "member", OTHER)
    with closing(StateMachine.open(tmp_path / "member" / "state", OTHER)) as state:
        assert state.applied == 2 * WORKLOAD.manifests + 1
