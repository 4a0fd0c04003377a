"""The interface of the places that hold backups, and its implementation for a directory."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import NamedTuple, Protocol

from consensus.system import disk, entropy
from consensus.system.directories import make_directory
from node.features.operations.backup import streams
from node.features.operations.backup.streams import Chunks, read_file, write_file

PARTIAL_PREFIX = "meridian-partial/"  # The files that are being written to a directory.


class ListedFile(NamedTuple):
    """The size of a file, and the Unix time in seconds of its last change, by the destination's clock."""

    size_bytes: int
    modified: float


class Destination(Protocol):
    """Files with relative names such as `a/b`. Every method raises OSError or StoreError if the destination fails."""

    directory: Path | None = None  # Where the files are, if they are in this machine's file system.

    def read(self, name: str) -> Chunks:
        """Yield the content of a file. Raises DamagedContent if it is missing or unreadable."""

    async def write(self, name: str, chunks: Chunks, size_bytes: int = 0, *, replace: bool = True) -> None:
        """Write a file of about `size_bytes` atomically and durably. Without `replace`, an existing file is kept."""

    def pages(self, prefix: str) -> AsyncIterator[dict[str, ListedFile]]:
        """Yield the files below a directory, whose name ends with a slash, in pages of a bounded size."""

    async def files(self, prefix: str) -> dict[str, ListedFile]:
        """Return all `pages` together. Do not use this for blobs."""
        return {name: file async for page in self.pages(prefix) for name, file in page.items()}

    async def delete(self, names: Iterable[str]) -> None:
        """Delete those of the files that exist."""


class DirectoryDestination(Destination):
    """A `Destination` in a local or mounted directory."""

    def __init__(self, root: Path) -> None:
        self.directory = self._root = root
        self._durable: set[Path] = set()  # A directory that merely exists may be from a backup that was killed.

    def read(self, name: str) -> Chunks:
        """See `Destination.read`."""
        return read_file(self._root / name)

    async def write(self, name: str, chunks: Chunks, size_bytes: int = 0, *, replace: bool = True) -> None:
        """See `Destination.write`."""
        partial = self._root / PARTIAL_PREFIX / entropy.new_uuid()
        path = self._root / name
        for directory in (partial.parent, path.parent):
            if directory not in self._durable or not directory.is_dir():
                await asyncio.to_thread(make_directory, directory)
                self._durable.add(directory)

        try:
            await write_file(partial, chunks)
            await asyncio.to_thread(_publish, partial, path, replace=replace)
        finally:
            partial.unlink(missing_ok=True)

    async def pages(self, prefix: str) -> AsyncIterator[dict[str, ListedFile]]:
        """See `Destination.pages`."""
        listing = self._list(prefix)
        while page := await asyncio.to_thread(lambda: dict(islice(listing, streams.BATCH_SIZE))):
            yield page

    async def delete(self, names: Iterable[str]) -> None:
        """See `Destination.delete`."""
        await asyncio.to_thread(_delete, [self._root / name for name in names])

    def _list(self, prefix: str) -> Iterator[tuple[str, ListedFile]]:
        """List a directory without following links. An unreadable directory is an error, and is not taken as empty."""
        directory = self._root / prefix
        if not directory.exists() or directory.is_symlink():
            return

        with os.scandir(directory) as entries:
            for entry in entries:
                if entry.is_dir(follow_symlinks=False):
                    yield from self._list(f"{prefix}{entry.name}/")
                else:
                    with suppress(FileNotFoundError):
                        yield prefix + entry.name, ListedFile(entry.stat().st_size, entry.stat().st_mtime)


def _publish(partial: Path, path: Path, *, replace: bool) -> None:
    with suppress(FileExistsError):
        if replace:
            partial.replace(path)
        else:
            os.link(partial, path)
    disk.sync_directory(path.parent)


def _delete(paths: list[Path]) -> None:
    for path in paths:
        path.unlink(missing_ok=True)
    for directory in {path.parent for path in paths}:
        disk.sync_directory(directory)
