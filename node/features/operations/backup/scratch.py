"""Temporary files, in which a backup keeps everything that grows with the number of blobs."""

from __future__ import annotations

import asyncio
import shutil
import tempfile
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping
from contextlib import closing, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Any

import msgspec

from consensus.system import entropy, sqlite
from consensus.system.locks import has_flock, locked_directory
from node.features.operations.backup import streams

SCRATCH_PREFIX = "meridian-backup-"

_ADD = "INSERT OR REPLACE INTO files SELECT key, value FROM json_each(?)"
_FIND = "SELECT name, size_bytes FROM files WHERE name IN (SELECT value FROM json_each(?))"
_DISCARD = "DELETE FROM files WHERE name IN (SELECT value FROM json_each(?))"
_NEXT = "SELECT name FROM files WHERE name > ? ORDER BY name LIMIT ?"


@contextmanager
def scratch_directory(parent: Path | None) -> Iterator[Path]:
    """Yield a private directory in `parent`, or else in $TMPDIR, and remove it afterwards."""
    if parent:
        parent.mkdir(exist_ok=True)
    with (
        tempfile.TemporaryDirectory(prefix=SCRATCH_PREFIX, dir=parent) as directory,
        locked_directory(Path(directory))
        if has_flock()
        else nullcontext(),  # A node that restarts then leaves it alone.
    ):
        yield Path(directory)


def remove_leftovers(parent: Path) -> None:
    """Remove the directories of commands that were killed. A running command locks its own. This blocks."""
    for leftover in parent.glob(f"{SCRATCH_PREFIX}*"):
        with suppress(OSError), locked_directory(leftover):
            shutil.rmtree(leftover, ignore_errors=True)


class FileTable:
    """Names of a destination's files and their sizes, in a database in a scratch directory.

    Every method may raise sqlite.Error.
    """

    def __init__(self, directory: Path) -> None:
        self._path = directory / f"files-{entropy.new_uuid()}"
        self._execute("CREATE TABLE files (name TEXT PRIMARY KEY, size_bytes INTEGER) WITHOUT ROWID")

    async def add(self, sizes: Mapping[str, int]) -> None:
        """Add files, given their sizes in bytes by name."""
        await asyncio.to_thread(self._execute, _ADD, _json(sizes))

    async def find(self, names: Iterable[str]) -> dict[str, int]:
        """Return the size in bytes of each of these files that is in the table."""
        return dict(await asyncio.to_thread(self._execute, _FIND, _json(list(names))))

    async def discard(self, names: Iterable[str]) -> None:
        """Remove those of the files that are in the table."""
        await asyncio.to_thread(self._execute, _DISCARD, _json(list(names)))

    async def batches(self) -> AsyncIterator[list[str]]:
        """Yield all names in alphabetical order."""
        after = ""
        while rows := await asyncio.to_thread(self._execute, _NEXT, after, streams.BATCH_SIZE):
            names = [name for (name,) in rows]
            after = names[-1]
            yield names

    def _execute(self, statement: str, *values: object) -> list[Any]:
        # Each call has its own connection, so that a cancelled caller never closes one that a thread still uses.
        with closing(sqlite.connect(self._path)) as connection:
            connection.execute("PRAGMA journal_mode = OFF")
            connection.execute("PRAGMA synchronous = OFF")
            return connection.execute(statement, values).fetchall()


def _json(value: object) -> str:
    return msgspec.json.encode(value).decode()
