"""Damages the files of a state database or a log, as a faulty disk would. The node may be running."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

from consensus.db import files
from consensus.log import segments
from consensus.system import sqlite
from tests.support.waiting import eventually


def database_in(state_dir: Path) -> Path:
    path = files.current(state_dir)
    assert path is not None
    return path


def change_manifest(state_dir: Path, manifest: bytes) -> None:
    """Flip a bit of a stored manifest. This goes through SQLite, so that no connection keeps the page in its cache."""
    changed = bytearray(manifest)
    changed[-10] ^= 1
    with closing(sqlite.connect(database_in(state_dir), busy_seconds=30)) as connection, connection:
        assert sqlite.write(connection, "UPDATE contents SET bytes = ? WHERE bytes = ?", (changed, manifest)) == 1


def flip_bit_in(state_dir: Path, content: bytes) -> None:
    """Flip a bit in the first occurrence of `content` in the database file."""
    path = _checkpoint(state_dir)
    offset = path.read_bytes().index(content) + len(content) - 1
    overwrite(path, offset, bytes([content[-1] ^ 1]))


def zero_root_page(state_dir: Path, table: str) -> None:
    """Overwrite the first page of a table or an index with zeros."""
    path = _checkpoint(state_dir)
    with closing(files.open_reader(path)) as connection:
        (page,) = connection.execute("SELECT rootpage FROM sqlite_schema WHERE name = ?", (table,)).fetchone()
        (page_bytes,) = connection.execute("PRAGMA page_size").fetchone()
    overwrite(path, (page - 1) * page_bytes, bytes(page_bytes))


def zero_header(state_dir: Path) -> None:
    """Make the database of a stopped node unrecognizable."""
    overwrite(_checkpoint(state_dir), 0, bytes(4096))


def corrupt_log(log_dir: Path) -> None:
    """Damage the first record of a log."""
    overwrite(min(log_dir.glob("*.log")), segments.HEADER_BYTES + 4, b"damage")


def overwrite(path: Path, offset: int, content: bytes) -> None:
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(content)


def _checkpoint(state_dir: Path) -> Path:
    """Move all pages into the database file, and return its path."""
    path = database_in(state_dir)
    with closing(sqlite.connect(path, busy_seconds=30)) as connection:
        eventually(lambda: connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()[0] == 0)
    return path
