"""Tests that the checkpointer moves SQLite's WAL into the database in the background and lets the WAL restart."""

import ctypes
import shutil
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import apsw
import pytest

from consensus.db import checkpointer, files
from consensus.db.checkpointer import Checkpointer
from consensus.state.machine import StateMachine
from consensus.system import sqlite
from tests.support.consensus import states
from tests.support.consensus.states import CLUSTER

ROWS_PER_CHECKPOINT = checkpointer._ROWS_PER_CHECKPOINT


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "database"


@pytest.fixture
def writer(path: Path) -> Iterator[sqlite.Connection]:
    with closing(sqlite.connect(path)) as connection:
        connection.execute("PRAGMA journal_mode = WAL")
        connection.execute("PRAGMA wal_autocheckpoint = 0")
        connection.execute("CREATE TABLE t (number INTEGER PRIMARY KEY, text TEXT)")
        yield connection


def write(writer: sqlite.Connection, rows: int = ROWS_PER_CHECKPOINT) -> None:
    with sqlite.transaction(writer):
        writer.executemany("INSERT INTO t (text) VALUES (?)", [("x" * 100,)] * rows)


def checkpointed_rows(path: Path) -> int:
    shutil.copy(path, path.with_name("copy"))
    with closing(sqlite.connect(path.with_name("copy"))) as connection:
        try:
            return int(connection.execute("SELECT count(*) FROM t").fetchone()[0])
        except sqlite.Error:  # The table has not been checkpointed yet.
            return 0


def wait_for_background_work(background: Checkpointer) -> None:
    if background._running is not None:
        background._running.result()


def run_checkpoint(background: Checkpointer) -> None:
    """Start a checkpoint that is due, wait for its background part, and complete it."""
    background.step()
    assert background._running is not None
    wait_for_background_work(background)
    for _ in range(2):  # The first step completes the checkpoint, and the second must not start another.
        background.step()
        assert background._running is None


def test_wal_is_checkpointed_and_does_not_grow(path: Path, writer: sqlite.Connection) -> None:
    background = Checkpointer(writer, lambda: sqlite.connect(path))
    sizes = []
    for number in range(1, 5):
        write(writer)
        run_checkpoint(background)
        assert checkpointed_rows(path) == number * ROWS_PER_CHECKPOINT
        sizes.append(path.with_name("database-wal").stat().st_size)
    assert max(sizes) < 2 * min(sizes)
    background.close()
    background.close()


def test_no_checkpoint_starts_below_the_row_threshold(path: Path, writer: sqlite.Connection) -> None:
    calls = []
    background = Checkpointer(writer, lambda: calls.append(path) or sqlite.connect(path))  # type: ignore[func-returns-value]
    write(writer, ROWS_PER_CHECKPOINT - 1)
    background.step()
    background.close()
    assert not calls
    assert checkpointed_rows(path) == 0


def test_failed_checkpoint_does_not_affect_the_writer(path: Path, writer: sqlite.Connection) -> None:
    def fail_to_connect() -> sqlite.Connection:
        raise apsw.IOError("unable to open database file")

    background = Checkpointer(writer, fail_to_connect)
    for _ in range(3):
        write(writer)
        run_checkpoint(background)
    background.close()
    assert writer.execute("SELECT count(*) FROM t").fetchone() == (3 * ROWS_PER_CHECKPOINT,)


def test_state_machine_checkpoints_while_applying(tmp_path: Path) -> None:
    with closing(StateMachine.open(tmp_path / "state", CLUSTER)) as state:
        database = files.current(tmp_path / "state")
        assert database is not None
        checkpointed_index = 0
        while not checkpointed_index:
            assert state.applied < 2 * ROWS_PER_CHECKPOINT, "no checkpoint was taken"
            states.advance(state, state.applied + 500)
            wait_for_background_work(state._checkpointer)
            shutil.copy(database, tmp_path / "copy")
            with closing(files.open_immutable(tmp_path / "copy")) as connection:
                checkpointed_index = files.read_meta(connection).applied
        assert 0 < checkpointed_index <= state.applied


def call_after_wal_header_is_read(connection: sqlite.Connection, function: Callable[[], None]) -> object:
    """Make checkpoints call a function between reading the WAL's header and copying pages. Keep the result alive.

    SQLite calls the method xUnfetch of the database file at that point. It is the last one in `sqlite3_io_methods`.
    """
    file = ctypes.c_void_p()
    connection.file_control("main", apsw.SQLITE_FCNTL_FILE_POINTER, ctypes.addressof(file))
    methods_pointer = ctypes.c_void_p.from_address(file.value)
    methods = (ctypes.c_void_p * 19).from_buffer_copy(ctypes.string_at(methods_pointer.value, 19 * 8))
    unfetch = ctypes.CFUNCTYPE(ctypes.c_int)(lambda: function() or apsw.SQLITE_OK)
    methods[-1] = ctypes.cast(unfetch, ctypes.c_void_p)
    methods_pointer.value = ctypes.addressof(methods)
    return methods, unfetch


def test_commit_that_restarts_the_wal_during_a_checkpoint_is_kept(path: Path, writer: sqlite.Connection) -> None:
    """Before SQLite 3.51.3, this order loses the pages of the commit, and corrupts the database."""
    passes = 0
    hooks = []

    def commit_in_second_pass() -> None:
        nonlocal passes
        passes += 1
        if passes == 2:
            write(writer, 100)

    def connect() -> sqlite.Connection:
        connection = sqlite.connect(path)
        connection.execute("SELECT count(*) FROM t").fetchall()
        hooks.append(call_after_wal_header_is_read(connection, commit_in_second_pass))
        write(writer, 100)
        return connection

    background = Checkpointer(writer, connect)
    write(writer)
    background.step()
    background.close()
    write(writer, 2 * ROWS_PER_CHECKPOINT)
    writer.close()

    assert passes >= 2
    with closing(sqlite.connect(path)) as connection:
        assert connection.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        assert connection.execute("SELECT count(*) FROM t").fetchone() == (3 * ROWS_PER_CHECKPOINT + 200,)
