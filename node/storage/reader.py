"""Reads a blob's file without blocking the event loop.

Bytes in the page cache are read directly, and the rest is read in a thread.
"""

from __future__ import annotations

import mmap
import os
from contextlib import suppress
from functools import partial

from node.runtime import threads
from node.storage.base import NodeStore, disk_errors
from node.storage.syscalls import is_cached
from replication.stores import BlobReader, StoreFailed

CHANGE_MARKS = 10_000
_SAME_CHANGE_NS = 20_000_000


def change_mark(status: os.stat_result) -> int:
    """Return a number that differs after any change to a file: the last digits of the time of that change.

    Recording a read sets the modification time, and copies the mark into its last digits, so that the mark stays.
    """
    is_set_with_last_change = status.st_ctime_ns - status.st_mtime_ns < _SAME_CHANGE_NS
    return (status.st_mtime_ns if is_set_with_last_change else status.st_ctime_ns) % CHANGE_MARKS


class FileReader(BlobReader):
    """A BlobReader on an open file.

    Pass `size_bytes` for a file that is still being written. The caller must then read only ranges that are present.
    """

    def __init__(self, store: NodeStore, descriptor: int, size_bytes: int | None = None) -> None:
        self._store = store
        self._descriptor = descriptor
        self._status = os.fstat(descriptor)
        self._size_bytes = self._status.st_size if size_bytes is None else size_bytes

    @property
    def size_bytes(self) -> int:
        """The size of the blob in bytes."""
        return self._size_bytes

    @property
    def max_gap_bytes(self) -> int:
        """Nothing, because a file can be read at any offset."""
        return 0

    @property
    def copy_id(self) -> str:
        """A text that changes when the file is replaced or written to, but not when a read of it is recorded."""
        return f"{self.file_id} {change_mark(self._status)}"

    @property
    def file_id(self) -> str:
        """The inode, which tells this file from one that replaces it."""
        return str(self._status.st_ino)

    def drop_cached(self) -> None:
        """Remove the file from the page cache, if the system allows that. Blocks."""
        with suppress(OSError):
            os.posix_fadvise(self._descriptor, 0, 0, os.POSIX_FADV_DONTNEED)

    def fileno(self) -> int:
        """Return the file descriptor, for sendfile and similar calls. It is valid until `close`."""
        return self._descriptor

    def is_same_file(self, other: FileReader) -> bool:
        """Return whether both readers have the same file open."""
        return os.path.samestat(self._status, other._status)

    def is_cached(self, offset: int, length: int) -> bool:
        """Return whether this range can be sent from the file without waiting for the disk.

        Pages with readahead still in progress also count as cached, so the last byte is read to confirm that they are
        loaded.
        """
        in_cache = is_cached(self._descriptor, offset, length)
        return in_cache and bool(self.read_cached(offset + length - 1, 1))

    async def find_cached(self, offset: int, length: int) -> tuple[int, int] | None:
        """Return the descriptor and the length if the range is in the page cache."""
        with suppress(StoreFailed):  # The read that follows reports the error, or fails over to another node.
            if self.is_cached(offset, length):
                return self._descriptor, length
        return None

    def read_cached(self, offset: int, length: int) -> bytes:
        """Read the prefix of a range that is available without waiting for the disk.

        Raises:
            StoreFailed: the disk failed.
        """
        return self._store.read_cached(self._descriptor, offset, length)

    async def read(self, offset: int, length: int) -> bytes:
        """Read up to `length` bytes at `offset`.

        Cached bytes are copied once, directly from the page cache. The rest is read in a thread.
        """
        length = min(length, self._size_bytes - offset)
        if length <= 0:
            return b""
        cached = self.read_cached(offset, length)
        if len(cached) == length:
            return cached

        # Duplicate the descriptor, because `close` may be called while a cancelled caller's thread is still reading.
        descriptor = os.dup(self._descriptor)
        job = partial(_read_and_close, descriptor, offset + len(cached), length - len(cached))
        return cached + await threads.run(self._store.readers, job)

    def close(self) -> None:
        """Close the file. Idempotent."""
        descriptor = self._descriptor
        self._descriptor = -1
        if descriptor >= 0:
            self._store.close_file(descriptor)


def _read_and_close(descriptor: int, offset: int, length: int) -> bytes:
    try:
        with disk_errors("reading a blob"):
            content = os.pread(descriptor, length, offset)
    finally:
        os.close(descriptor)
    if not content:
        raise StoreFailed("a blob's file was truncated after it was opened")
    return content


def read_uncached(path: str) -> bytes:
    """Return the first page of a file, from the disk and not from the page cache. Blocks, and raises OSError."""
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
        return os.read(descriptor, mmap.PAGESIZE)
    finally:
        os.close(descriptor)
