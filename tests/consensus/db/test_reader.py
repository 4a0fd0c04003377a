"""Tests that readers switch to a new database generation atomically and never return to an older one."""

import os
import shutil
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

from consensus.db import files, snapshot
from consensus.db.reader import DatabaseReader, open_reader
from consensus.errors import StateRejected
from consensus.state.machine import StateMachine
from consensus.state.read.view import StateReader
from consensus.system import sqlite
from tests.support.consensus import states
from tests.support.consensus.states import CLUSTER

pytestmark = pytest.mark.e2e


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    return tmp_path / "state"


@pytest.fixture
def state(directory: Path) -> Iterator[StateMachine]:
    with closing(StateMachine.open(directory, CLUSTER)) as opened:
        yield opened


def install(state: StateMachine, directory: Path, index: int) -> None:
    path, metadata = states.snapshot_at(directory, index)
    state.install(snapshot.verify(path, metadata, CLUSTER))


@contextmanager
def reading_process(directory: Path) -> Iterator[None]:
    """Keep the state open in another process, as a gateway does."""
    script = (
        "import sys, pathlib; from consensus.state.read.view import StateReader\n"
        "reader = StateReader(pathlib.Path(sys.argv[1]))\n"
        "print(reader.applied(), flush=True); sys.stdin.read()"
    )
    command = [sys.executable, "-c", script, str(directory)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdin is not None
        assert process.stdout is not None
        assert process.stdout.readline()
        yield
        process.stdin.close()
    assert process.returncode == 0


def test_reader_requires_an_existing_state(directory: Path) -> None:
    with pytest.raises(StateRejected, match="the metadata server creates it"):
        DatabaseReader(directory)


def test_reader_switches_to_a_new_generation_immediately(tmp_path: Path, directory: Path, state: StateMachine) -> None:
    with closing(StateReader(directory)) as state_reader:
        assert state_reader.applied() == 0
        install(state, tmp_path, 300)
        assert state_reader.applied() == 300
        assert state_reader.hash() == (300, state.hash())
        states.advance(state, 310)
        assert state_reader.applied() == 310


def test_old_connection_keeps_reading_its_generation(tmp_path: Path, directory: Path, state: StateMachine) -> None:
    states.advance(state, 50)
    with closing(DatabaseReader(directory)) as reader:
        old = reader.connection()
        install(state, tmp_path, 300)
        # The old generation's files are deleted, but a connection that is already open can still read them.
        assert files.read_meta(old).applied == 50
        assert not (directory / "db-1.sqlite").exists()
        assert files.read_meta(reader.connection()).applied == 300
        assert reader.connection() is reader.connection()
    reader.close()


def test_open_transaction_keeps_its_generation(tmp_path: Path, directory: Path, state: StateMachine) -> None:
    states.advance(state, 50)
    with closing(open_reader(directory)) as connection:
        connection.execute("BEGIN")
        assert files.read_meta(connection).applied == 50
        install(state, tmp_path, 60)
        install(state, tmp_path, 70)
        assert files.read_meta(connection).applied == 50


def test_reads_continue_after_the_directory_is_moved(directory: Path, state: StateMachine) -> None:
    states.advance(state, 50)
    with closing(StateReader(directory)) as state_reader:
        shutil.move(directory, directory.with_name("away"))
        assert state_reader.applied() == 50


def test_current_file_naming_a_missing_database_is_rejected(directory: Path, state: StateMachine) -> None:
    with closing(StateReader(directory)) as state_reader:
        (directory / "new").write_text("db-9.sqlite\n")
        (directory / "new").rename(directory / "CURRENT")
        with pytest.raises(StateRejected, match="which is not an existing database"):
            state_reader.applied()


@pytest.mark.parametrize("installs", [3, pytest.param(15, marks=pytest.mark.slow)])
def test_readers_never_fail_or_go_back_during_snapshot_installs(
    tmp_path: Path, directory: Path, state: StateMachine, installs: int
) -> None:
    """Readers read and reopen in a tight loop while the writer applies entries and installs snapshots."""
    snapshots = [states.snapshot_at(tmp_path / f"{upto}", upto) for upto in range(100, 100 * installs + 1, 100)]
    states.advance(state, 20)
    published = [20]  # The lowest index that a read starting now may return.
    stop = threading.Event()
    failures: list[str] = []

    def read(reopen: bool) -> None:
        state_reader = StateReader(directory)
        last_index = 0
        try:
            while not stop.is_set():
                if reopen:
                    state_reader.close()
                    state_reader = StateReader(directory)
                min_index = max(last_index, published[0])
                last_index = state_reader.applied()
                if last_index < min_index:
                    failures.append(f"read index {last_index}, expected at least {min_index}")
        except Exception as error:
            failures.append(repr(error))
        finally:
            state_reader.close()

    readers = [threading.Thread(target=read, args=(reopen,)) for reopen in (False, True, True)]
    for reader in readers:
        reader.start()
    for path, metadata in snapshots:
        state.install(snapshot.verify(path, metadata, CLUSTER))
        published[0] = state.applied
        for _ in range(5):
            states.advance(state, state.applied + 10)
            published[0] = state.applied
    stop.set()
    for reader in readers:
        reader.join()
    assert not failures
    assert state.hash() == states.hash_at(state.applied)


def test_reader_retries_if_generation_is_replaced_while_opening(
    tmp_path: Path, directory: Path, state: StateMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The reader opens the old database just as it is replaced, and that generation's WAL is deleted first."""
    states.advance(state, 50)
    connect = sqlite.connect
    replaced: list[bool] = []

    def slow_connect(*args: Any, **kwargs: Any) -> sqlite.Connection:
        connection: sqlite.Connection = connect(*args, **kwargs)
        if not replaced:
            replaced.append(True)
            os.link(directory / "db-1.sqlite", tmp_path / "kept")
            install(state, tmp_path, 300)
            (tmp_path / "kept").rename(directory / "db-1.sqlite")
        return connection

    with reading_process(directory):  # This prevents the writer from checkpointing when it closes the old generation.
        monkeypatch.setattr(sqlite, "connect", slow_connect)
        with closing(open_reader(directory)) as connection:
            assert files.read_meta(connection).applied == 300
    assert replaced


def test_new_generation_changes_the_version(tmp_path: Path, directory: Path, state: StateMachine) -> None:
    """SQLite's data version is not enough here, because it restarts for each connection."""
    with closing(DatabaseReader(directory)) as reader:
        before = reader.version()
        assert reader.version() == before
        install(state, tmp_path, 5)
        assert reader.version() != before
