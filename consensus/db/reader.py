"""Read-only connections that follow the current generation of the state database.

The writer makes a new generation current before it removes the old files and resumes applying entries. This has two
consequences. A reader that checks CURRENT at the start of a read sees everything that was applied before. And if a
connection's generation is still current after its first read, none of its files had been removed when it opened them.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import apsw

from consensus.db import files
from consensus.db.damage import damage_of, report_damage
from consensus.errors import StateRejected
from consensus.system import sqlite

_MAX_ATTEMPTS = 100  # A retry is needed only if another generation was installed, which takes several fsyncs.


class DatabaseReader:
    """The database connection of one reader thread.

    `commit_count` is the `read` method of the writer's `CommitCounter`.

    Raises:
        StateRejected: the state does not exist yet, or has another schema version.
    """

    def __init__(self, directory: Path, commit_count: Callable[[], int | None] = lambda: None) -> None:
        self._directory = directory
        self._commit_count = commit_count
        self._version: tuple[object, int] = (None, 0)
        self._count_at_version: int | None = None  # The commit count just before `_version` was read.
        self._current_file, self._opened = _open(directory)

    @property
    def generation(self) -> int:
        """The generation number of the connection that `connection` last returned."""
        return self._opened.generation

    def connection(self) -> sqlite.Connection:
        """Return a connection to the current generation. Call this once per read.

        A connection sees a single generation, which is never older than that of a connection returned earlier.

        Raises:
            StateRejected: the current generation cannot be opened.
            sqlite.Error: a disk operation failed.
        """
        if not _is_current(self._current_file):
            current_file, opened = _open(self._directory)
            self.close()
            self._current_file = current_file
            self._opened = opened
        return self._opened.connection

    def version(self) -> tuple[object, int]:
        """Return a token that stays equal only if nothing was committed since the previous call.

        The token identifies the current database and its data version. This raises the same errors as `connection`.
        """
        count = self._commit_count()
        if count is None or count != self._count_at_version:
            connection = self.connection()
            try:
                self._version = connection, connection.execute("PRAGMA data_version").fetchone()[0]
            except sqlite.Error as error:
                self.report_if_damaged(error)
                raise
            self._count_at_version = count
        return self._version

    def report_if_damaged(self, error: BaseException) -> None:
        """Report the damage that an error from the connection shows, if any, to the node's other processes."""
        if damage := damage_of(error):
            report_damage(self._directory, damage, self.generation)

    def close(self) -> None:
        """Close the connection. Calling this again has no effect."""
        self._opened.connection.close()
        self._current_file.close()


def open_reader(directory: Path) -> sqlite.Connection:
    """Open a connection to the current generation for one long read. Raises the same errors as `DatabaseReader`."""
    current_file, opened = _open(directory)
    current_file.close()
    return opened.connection


class _CurrentFile:
    """The CURRENT file, held open so that its inode cannot be reused and inode comparisons are exact.

    Raises:
        FileNotFoundError: the file does not exist.
    """

    def __init__(self, directory: Path) -> None:
        self.path = bytes(directory / files.CURRENT)
        self._descriptor = os.open(self.path, os.O_RDONLY | os.O_CLOEXEC)
        stat = os.fstat(self._descriptor)
        self.inode = (stat.st_ino, stat.st_dev)

    def close(self) -> None:
        """Close the file. Calling this again has no effect."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1


class _Opened(NamedTuple):
    connection: sqlite.Connection
    generation: int


def _open(directory: Path) -> tuple[_CurrentFile, _Opened]:
    for _ in range(_MAX_ATTEMPTS):
        try:
            current_file = _CurrentFile(directory)
        except FileNotFoundError as error:
            raise StateRejected(
                f"there is no state in {directory} yet: the metadata server creates it when it first starts"
            ) from error
        try:
            opened = _connect(directory)
        except (StateRejected, sqlite.Error) as error:
            replaced = not _is_current(current_file)
            current_file.close()
            if replaced:
                continue
            if damage := damage_of(error):
                report_damage(directory, damage)
            raise
        except BaseException:
            current_file.close()
            raise
        if _is_current(current_file):
            return current_file, opened
        opened.connection.close()
        current_file.close()
    raise StateRejected(f"the state in {directory} was replaced {_MAX_ATTEMPTS} times while it was being opened")


def _connect(directory: Path) -> _Opened:
    path = files.current(directory)
    if path is None:
        raise StateRejected(f"the state in {directory} no longer exists")
    return _Opened(files.open_reader(path), files.generation_number(path))


def _is_current(current_file: _CurrentFile) -> bool:
    try:
        stat = os.stat(current_file.path)
    except FileNotFoundError:
        return True  # The directory was removed, so there can be no newer state. Keep serving reads.
    except OSError as error:
        raise apsw.IOError(f"cannot determine the current state database: {error}") from error
    return (stat.st_ino, stat.st_dev) == current_file.inode
