"""An empty state never follows a log that starts before the initial cluster version, on disk or from a leader."""

from __future__ import annotations

import shutil
import sqlite3
from contextlib import AsyncExitStack, closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from consensus.compatibility import check_data, upgrade_empty_state
from consensus.db import files
from consensus.errors import StateRejected, VersionTooOld
from consensus.log.standalone import LOG_START
from consensus.log.wal import Wal
from consensus.model.members import Member
from consensus.raft import membership
from consensus.raft.engine import RaftLog
from consensus.raft.identity import MEMBER_FILE, RaftIdentity
from consensus.raft.storage import INITIAL_ENTRY, MEMBERSHIP
from consensus.state.machine import StateMachine
from consensus.version import INITIAL_CLUSTER_VERSION
from tests.support.raft.simulated_cluster import simulated_cluster
from tests.support.upgrade.previous_release import file_contents
from tests.support.waiting import until

OLD_LOGS = {"standalone": [b"command"], "raft": [INITIAL_ENTRY, bytes(8) + MEMBERSHIP + b"{}"]}


def write_log(data: Path, payloads: list[bytes]) -> None:
    with closing(Wal.open(data / "wal")) as wal:
        wal.append(payloads)


def write_state(data: Path, version: int, applied: int, *, crashed: bool = False) -> None:
    """Create a state. If its writer has `crashed`, the values are only in SQLite's write-ahead log."""
    running = data / "running"
    with closing(files.open_writer(files.create(running, "cluster"), "cluster")) as connection:
        connection.execute("UPDATE meta SET cluster_version = ?, applied = ?", (version, applied))
        if not crashed:
            connection.close()
        shutil.copytree(running, data / "state")


def assert_refused(data: Path) -> None:
    before = file_contents(data)
    with pytest.raises(VersionTooOld, match=r"Meridian 0\.10"):
        upgrade_empty_state(data / "state", data / "wal", "cluster")
    assert file_contents(data) == before


@pytest.mark.parametrize("crashed", [False, True])
def test_old_or_lagging_state_is_refused_and_untouched(tmp_path: Path, crashed: bool) -> None:
    write_state(tmp_path, version=9, applied=5, crashed=crashed)
    assert_refused(tmp_path)


@pytest.mark.parametrize("log", OLD_LOGS)
@pytest.mark.parametrize("version", [None, 2, INITIAL_CLUSTER_VERSION])
def test_lost_or_empty_state_is_not_rebuilt_from_an_old_log(tmp_path: Path, log: str, version: int | None) -> None:
    write_log(tmp_path, OLD_LOGS[log])
    if version:
        write_state(tmp_path, version, applied=len(OLD_LOGS[log]) - 1)
    assert_refused(tmp_path)


@pytest.mark.parametrize("log", OLD_LOGS)
def test_state_at_the_initial_version_continues_an_old_log(tmp_path: Path, log: str) -> None:
    write_log(tmp_path, OLD_LOGS[log])
    write_state(tmp_path, INITIAL_CLUSTER_VERSION, applied=5, crashed=True)
    before = file_contents(tmp_path)
    upgrade_empty_state(tmp_path / "state", tmp_path / "wal", "cluster")
    assert file_contents(tmp_path) == before


def test_damaged_state_is_not_taken_for_an_empty_one(tmp_path: Path) -> None:
    write_log(tmp_path, OLD_LOGS["raft"])
    files.create(tmp_path / "state", "cluster").write_bytes(b"damaged" * 1000)
    before = file_contents(tmp_path)
    upgrade_empty_state(tmp_path / "state", tmp_path / "wal", "cluster")
    assert file_contents(tmp_path) == before
    with pytest.raises((StateRejected, sqlite3.DatabaseError)):
        StateMachine.open(tmp_path / "state", "cluster")


@pytest.mark.parametrize("payloads", [[INITIAL_ENTRY], [LOG_START, b"command"]])
def test_empty_state_of_an_old_release_is_replaced(tmp_path: Path, payloads: list[bytes]) -> None:
    write_log(tmp_path, payloads)
    write_state(tmp_path, version=2, applied=0)
    member_file = tmp_path / "wal" / MEMBER_FILE
    member_file.write_text('{"id":"1234","is_static":false}')

    upgrade_empty_state(tmp_path / "state", tmp_path / "wal", "cluster")
    with closing(StateMachine.open(tmp_path / "state", "cluster")) as state:
        assert (state.cluster_version, state.applied) == (INITIAL_CLUSTER_VERSION, 0)
    assert member_file.read_text() == '{"id":"1234"}'


def test_log_of_a_new_cluster_can_be_replayed(tmp_path: Path) -> None:
    with simulated_cluster(tmp_path, "ab", bootstrap="a") as cluster:
        assert not cluster.wait_for_roles().core.storage.has_old_start
    check_data(tmp_path / "state", tmp_path / "b")


def test_new_member_of_an_old_cluster_waits_for_a_snapshot(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(membership, "FIRST_MEMBERSHIP", MEMBERSHIP)
    with simulated_cluster(tmp_path, "ab", bootstrap="a") as cluster:
        cluster.run(3)
        leader = cluster.members["a"].core
        follower = cluster.members["b"]
        assert (follower.core.snapshot_source, follower.core.storage.last_index) == ("a", 1)
        assert set(leader.next_indexes.values()) == {1}  # The leader has stopped sending entries.

        follower.apply_snapshot(leader.commit, leader.term, leader.membership)
        cluster.wait_for_roles()
        assert follower.core.is_voter


async def test_checkpoints_compact_the_start_of_an_old_log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(membership, "FIRST_MEMBERSHIP", MEMBERSHIP)
    monkeypatch.setattr(membership, "BOOTSTRAP_WAIT_SECONDS", 0)
    identity = RaftIdentity(Member("a", "1234"), bootstrap="a")
    transport = Mock(send=lambda peer, message: False)
    log = RaftLog.open(tmp_path, local_name="a", peers=(), transport=transport, applied=0, identity=identity)
    async with AsyncExitStack() as stack:
        stack.push_async_callback(log.close)
        await until(lambda: log.status.is_leader)
        indexes = []
        for _ in range(4):
            indexes.append(await log.append(b"command"))
            await log.compact(indexes[-1], keep_bytes=2**30)
        assert log.status.first_index == indexes[1]  # Later entries are retained as usual.
