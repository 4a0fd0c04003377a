"""Tests that readers that use the shared commit counter miss no commit, and query SQLite only after one."""

import mmap
import os
import shutil
import signal
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import apsw
import pytest

from consensus.db.commit_counter import CommitCounter
from consensus.state.commands.manifests import DeleteTag
from consensus.state.machine import StateMachine
from consensus.state.read.view import StateReader
from tests.support.consensus.state_node import REPOSITORY, V1, StateNode, lookup_cache_checker, put, record, snapshot_of


@pytest.fixture
def counter() -> CommitCounter:
    return CommitCounter(mmap.mmap(-1, 8))


@pytest.fixture
def node(tmp_path: Path, counter: CommitCounter) -> Iterator[StateNode]:
    with closing(StateNode(tmp_path / "state", counter)) as node:
        node.apply(put(b"plain", "v1"))
        yield node


@pytest.fixture
def reader(tmp_path: Path, node: StateNode, counter: CommitCounter) -> Iterator[StateReader]:
    with closing(StateReader(tmp_path / "state", counter.read)) as reader:
        yield reader


def test_sqlite_is_queried_once_per_commit(node: StateNode, reader: StateReader) -> None:
    statements: list[str] = []
    reader._reader.connection().trace_v2(apsw.SQLITE_TRACE_STMT, lambda event: statements.append(event["sql"]))
    for commits in (1, 2):
        assert len({reader.version() for _ in range(5)}) == 1
        assert len(statements) == commits
        node.apply(record())


def test_reader_detects_commits_and_snapshot_installs(node: StateNode, reader: StateReader, tmp_path: Path) -> None:
    compare = lookup_cache_checker(reader)
    compare()
    node.apply(put(b"index", "v1"))
    compare()
    with closing(StateNode(tmp_path / "ahead")) as ahead:
        for command in (record(), put(b"plain", "v1"), put(b"layered"), record()):
            ahead.apply(command)
        node.state.install(snapshot_of(ahead.state, tmp_path / "copy"))
    compare()


def test_reader_detects_a_state_replaced_between_writers(
    node: StateNode, reader: StateReader, counter: CommitCounter, tmp_path: Path
) -> None:
    compare = lookup_cache_checker(reader)
    compare()
    node.state.close()
    shutil.rmtree(tmp_path / "state")
    with closing(StateNode(tmp_path / "backup")) as backup:
        backup.apply(record())
    (tmp_path / "backup").rename(tmp_path / "state")
    StateMachine.open(tmp_path / "state", reader.cluster_id, counter).close()
    compare()


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")  # The child process only kills itself.
def test_every_read_queries_sqlite_after_writer_dies_mid_commit(
    node: StateNode, reader: StateReader, counter: CommitCounter
) -> None:
    compare, before = lookup_cache_checker(reader), counter.read()
    compare()
    if not (pid := os.fork()):
        with counter.changing():
            os.kill(os.getpid(), signal.SIGKILL)
    os.waitpid(pid, 0)
    # Later commits bypass the shared counter, like the dead writer's last commit.
    node.state._commit_counter = CommitCounter()
    for command in (DeleteTag(REPOSITORY, V1, None), put(b"index", "v1")):
        node.apply(command)
        compare()
    with counter.changing():
        assert counter.read() is None
    assert counter.read() not in (None, before)
