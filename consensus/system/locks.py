"""Locks between processes. The CLI imports this module on every system, so `fcntl` is imported only when it is used."""

from __future__ import annotations

import os
import struct
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from consensus.system import sqlite

_FLOCK = struct.Struct("hhqqi4x")  # struct flock: type, whence, start, length, pid


def flock(descriptor: int, *, shared: bool = False, wait: bool = True) -> None:
    """Lock an open file or directory until it is closed (flock(2)).

    Raises:
        BlockingIOError: the lock is taken, and `wait` is false.
        ImportError: the system has no such locks, as on Windows.
    """
    import fcntl

    mode = fcntl.LOCK_SH if shared else fcntl.LOCK_EX
    fcntl.flock(descriptor, mode if wait else mode | fcntl.LOCK_NB)


def set_byte_lock(descriptor: int, offset: int, *, is_locked: bool) -> None:
    """Take or release an open file description lock on one byte. Raises OSError if it is taken. Linux only."""
    import fcntl

    lock_type = fcntl.F_WRLCK if is_locked else fcntl.F_UNLCK
    fcntl.fcntl(descriptor, fcntl.F_OFD_SETLK, _FLOCK.pack(lock_type, os.SEEK_SET, offset, 1, 0))


@contextmanager
def locked_directory(directory: Path) -> Iterator[None]:
    """Hold an exclusive lock on a directory. Raises BlockingIOError if it is taken, and OSError."""
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        flock(descriptor, wait=False)
        yield
    finally:
        os.close(descriptor)


def has_flock() -> bool:
    """Return whether `flock` works on this system."""
    try:
        import fcntl  # noqa: F401
    except ImportError:
        return False
    return True


@contextmanager
def portable_lock(file: Path, wait_seconds: float) -> Iterator[None]:
    """Hold an exclusive lock on an empty file, which is created if necessary. A crash releases the lock.

    SQLite takes the lock, because it can do so on every system.

    Raises:
        OSError: the file cannot be opened, or is still locked after `wait_seconds`.
    """
    try:
        with closing(sqlite.connect(file, busy_seconds=wait_seconds)) as connection:
            connection.execute("PRAGMA journal_mode = OFF")
            connection.execute("BEGIN EXCLUSIVE")
            yield
    except sqlite.Error as error:
        raise OSError(f"cannot lock {file}: {error}") from error
