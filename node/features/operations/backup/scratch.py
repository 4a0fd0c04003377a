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

from consensus.db import files
from consensus.system import disk, entropy, sqlite
from consensus.system.locks import has_flock, locked_directory
from node.config.schema import Config
from node.features.operations.backup import streams
from node.features.operations.backup.destination import Destination
from node.runtime.disk_space import SpaceLimit, fit_to_volume
from node.runtime.launch import SCRATCH_DIRECTORY
from node.units import format_size

SCRATCH_PREFIX = "meridian-backup-"
SPARE_BYTES = 64 * 1024**2  # The most that must stay free beside a copy of the state, if space is short everywhere.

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


def choose_scratch(config: Config, destination: Destination) -> Path:
    """Return a parent for `scratch_directory` that has room for a copy of the node's state. This blocks.

    That is the node's own, if the node can then still accept uploads. Otherwise it is $TMPDIR or the destination, if
    they are on another disk. The node's reserve is the last resort.

    Raises:
        BackupError: none of them has room.
    """
    config = fit_to_volume(config)
    own = config.data / SCRATCH_DIRECTORY
    in_destination = [destination.directory / f"scratch-{config.node.name}"] if destination.directory else []
    for parent in (own, *in_destination):
        remove_leftovers(parent)

    database = files.current(config.data / "state")
    state_bytes = sum(path.stat().st_size for path in database.parent.glob(f"{database.name}*")) if database else 0
    free_bytes = disk.free_bytes(config.data)
    if free_bytes >= state_bytes + SpaceLimit.UPLOADS.bytes_for(config):
        return own

    needed_bytes = state_bytes + min(SPARE_BYTES, SpaceLimit.SNAPSHOTS.bytes_for(config))
    with suppress(OSError):  # No temporary directory may be writable.
        temporary = Path(tempfile.gettempdir())
        remove_leftovers(temporary)
        if _is_other_disk_with_room(temporary, config, needed_bytes):
            return temporary
    for parent in in_destination:
        if _is_other_disk_with_room(parent.parent, config, needed_bytes):
            return parent
    if free_bytes >= needed_bytes:
        return own

    raise streams.BackupError(
        f"no backup was made, because a temporary copy of the state needs {format_size(needed_bytes - free_bytes)} "
        f"more free space in {config.data}. Free some space, or set TMPDIR to a directory on another disk"
    )


def _is_other_disk_with_room(directory: Path, config: Config, needed_bytes: int) -> bool:
    is_other_disk = directory.stat().st_dev != config.data.stat().st_dev
    return is_other_disk and disk.free_bytes(directory) >= needed_bytes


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

    def _execute(self, statement: str, *values: Any) -> list[Any]:
        # Each call has its own connection, so that a cancelled caller never closes one that a thread still uses.
        with closing(sqlite.connect(self._path)) as connection:
            connection.execute("PRAGMA journal_mode = OFF")
            connection.execute("PRAGMA synchronous = OFF")
            return connection.execute(statement, values).fetchall()


def _json(value: object) -> str:
    return msgspec.json.encode(value).decode()
