"""Byte streams of bounded memory: reading, writing and verifying them, and running several at once."""

from __future__ import annotations

import asyncio
import hashlib
import os
import stat
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import BinaryIO

from consensus.model.names import Digest
from consensus.system import disk
from consensus.system.tasks import task_group
from node.runtime import threads

CHUNK_BYTES = 1024 * 1024
SMALL_BYTES = 64 * 1024  # Hashing this much takes less time than handing it to a thread.
CONCURRENCY = 6
BATCH_SIZE = 2000  # The blobs or file names that are in memory at a time.
MAX_NAMES = 10  # In one message.

Chunks = AsyncIterator[bytes]
ShowProgress = Callable[[int, int], None]  # Receives the bytes done and the total.


class BackupError(Exception):
    """A backup operation failed. The message gives the reason and the remedy."""


class DamagedContent(BackupError):
    """A file or blob is missing, cannot be read, or does not have the expected content."""


class WeakPassphrase(BackupError):
    """A passphrase is too short to protect a new destination."""


class WrongPassphrase(BackupError):
    """A destination has another passphrase, or none."""


class UnsupportedBackup(BackupError):
    """A backup has a cluster version that needs another release. It is not damaged, so it must be kept."""


def name_some(names: Sequence[str]) -> str:
    """Return the first names of a list, for a message."""
    return ", ".join([*names[:MAX_NAMES], "..."] if len(names) > MAX_NAMES else names)


async def stream_of(content: bytes) -> Chunks:
    """Yield `content` as one chunk."""
    yield content


async def read_file(path: Path) -> Chunks:
    """Yield the content of a file. Raises DamagedContent if it cannot be read."""
    try:
        file = await threads.acquire_in_new_thread(partial(_open_for_reading, path), lambda file: file.close())
        with file:
            if not stat.S_ISREG(os.fstat(file.fileno()).st_mode):  # A device may have no end.
                raise DamagedContent("not a regular file")
            while chunk := await asyncio.to_thread(file.read, CHUNK_BYTES):
                yield chunk
                if len(chunk) < CHUNK_BYTES:  # A buffered read is short only at the end of the file.
                    break
    except FileNotFoundError as error:
        raise DamagedContent("missing") from error
    except OSError as error:
        raise DamagedContent(str(error.strerror)) from error


def _open_for_reading(path: Path) -> BinaryIO:
    # Without O_NONBLOCK, a named pipe in place of the file would block forever.
    return open(path, "rb", opener=lambda name, flags: os.open(name, flags | os.O_NONBLOCK))


async def write_file(path: Path, chunks: Chunks) -> None:
    """Write and sync a new file that only its owner can read. Raises OSError on failure."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    with open(descriptor, "wb") as file:  # noqa: ASYNC230
        async for chunk in chunks:
            await asyncio.to_thread(file.write, chunk)
        await asyncio.to_thread(_flush, file)


def _flush(file: BinaryIO) -> None:
    file.flush()
    disk.sync_file(file.fileno())


async def regroup(chunks: Chunks, size_bytes: int) -> AsyncIterator[tuple[bytes, bool]]:
    """Yield blocks of `size_bytes`, each with whether it is the last. The last block may be shorter, or empty."""
    pending = bytearray()
    async for chunk in chunks:
        pending += chunk
        while len(pending) > size_bytes:
            yield bytes(pending[:size_bytes]), False
            del pending[:size_bytes]
    yield bytes(pending), True


async def verified(chunks: Chunks, digest: Digest, size_bytes: int) -> Chunks:
    """Yield the chunks, and raise DamagedContent instead of ending unless they have this digest and size."""
    hasher = hashlib.new(digest.algorithm)
    received = 0
    async for chunk in chunks:
        received += len(chunk)
        if received > size_bytes:
            break
        if len(chunk) <= SMALL_BYTES:
            hasher.update(chunk)
        else:
            await asyncio.to_thread(hasher.update, chunk)
        yield chunk
    if received != size_bytes or hasher.hexdigest() != digest.hex:
        raise DamagedContent("the content does not match its digest")


class Progress:
    """A count of the bytes that have been read, which is shown whenever it changes."""

    def __init__(self, show: ShowProgress, total_bytes: int) -> None:
        self._show = show
        self._total_bytes = total_bytes
        self._done_bytes = 0

    def advance(self, size_bytes: int) -> None:
        """Count some bytes as done."""
        self._done_bytes = min(self._done_bytes + size_bytes, self._total_bytes)
        self._show(self._done_bytes, self._total_bytes)

    async def counted(self, chunks: Chunks) -> Chunks:
        """Yield the chunks, and count them as done."""
        async for chunk in chunks:
            self.advance(len(chunk))
            yield chunk


async def for_each_blob(
    sizes: Mapping[Digest, int], job: Callable[[Digest, int], Awaitable[None]]
) -> dict[Digest, str]:
    """Run a job for several blobs at a time, and return the reason for each job that raised DamagedContent.

    A job receives the digest and the size in bytes of its blob. Any other error is raised.
    """
    pending = iter(sizes.items())
    failures = dict[Digest, str]()

    async def work() -> None:
        for digest, size_bytes in pending:
            try:
                await job(digest, size_bytes)
            except DamagedContent as error:
                failures[digest] = str(error)

    async with task_group() as group:
        for _ in range(CONCURRENCY):
            group.create_task(work())
    return failures
