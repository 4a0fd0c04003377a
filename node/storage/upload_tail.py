"""Reads uploads that are still in progress, so that other nodes can follow them.

This works regardless of which gateway process of this node is receiving the upload.
"""

from __future__ import annotations

import asyncio
import os
import re
from functools import partial
from pathlib import Path

from consensus.system import clock
from consensus.system.backoff import Backoff
from node.runtime import threads
from node.storage.base import NodeStore, disk_errors
from node.storage.reader import FileReader
from replication.stores import UploadNotFound

MAX_ADVANCE_BYTES = 32 * 1024 * 1024  # The most bytes that one call of `wait_for_more` makes readable.
POLL_SECONDS = 0.02  # Another process writes the file, so this one has to poll it.
MAX_POLL_SECONDS = 0.2  # The longest polling interval, reached while the file does not grow.

_UPLOAD_ID = re.compile(r"[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}")


class UploadTailReader(FileReader):
    """A FileReader on an in-progress upload. Its size is the one last observed by `wait_for_more`."""

    def __init__(self, store: NodeStore, descriptor: int, path: Path) -> None:
        super().__init__(store, descriptor)
        self._path = path
        self._end_observed = False
        self.has_ended = False  # Whether the upload's data file was gone after its size was last observed.

    async def wait_for_more(self, offset: int, wait_seconds: float) -> bool:
        """Wait until more than `offset` bytes are readable, and return whether they are.

        The wait ends early when the upload ends, and lasts at most `wait_seconds`. The rest of an ended upload may no
        longer be useful, so only one more call makes bytes readable, at most MAX_ADVANCE_BYTES of them.
        """
        deadline = clock.monotonic() + wait_seconds
        backoff = Backoff(POLL_SECONDS, MAX_POLL_SECONDS, factor=1.2)
        while not self._end_observed:
            if self._store.has_file_server:
                observed = await threads.run(self._store.readers, self._observe)
            else:  # The file was opened recently, so the kernel can answer without reading the disk.
                observed = self._observe()
            self._end_observed, size_bytes, self.has_ended = observed
            is_last = self._end_observed or clock.monotonic() >= deadline
            self._size_bytes = min(size_bytes, offset + MAX_ADVANCE_BYTES)
            if is_last or self._size_bytes > offset:
                return self._size_bytes > offset
            await asyncio.sleep(backoff.next_delay())
        return False

    def _observe(self) -> tuple[bool, int, bool]:
        """Return whether the upload has ended, then the size of its file, and then again whether it has ended."""
        had_ended = not self._path.exists()
        size_bytes = os.fstat(self.fileno()).st_size
        return had_ended, size_bytes, not self._path.exists()


class UploadTails:
    """Read access to the in-progress uploads of a FilesystemUploads in the same directory.

    Bytes written after the last completed request may still change, so the consumer must verify them.
    """

    def __init__(self, directory: Path, store: NodeStore) -> None:
        self._directory = directory
        self._store = store

    async def reader(self, upload_id: str, start: int, wait_seconds: float) -> UploadTailReader:
        """Open an upload, waiting up to `wait_seconds` for it to have more than `start` bytes.

        Raises:
            UploadNotFound: the upload does not exist or has ended.
            StoreFailed: the disk failed.
        """
        if not _UPLOAD_ID.fullmatch(upload_id):
            raise UploadNotFound(upload_id[:64])
        path = self._directory / upload_id / "data"
        reader = await threads.acquire(self._store.readers, partial(_open, self._store, path), FileReader.close)
        try:
            has_more = await reader.wait_for_more(start, wait_seconds)
        except BaseException:
            reader.close()
            raise
        if not has_more and reader.has_ended:
            reader.close()
            raise UploadNotFound(upload_id)
        return reader


def _open(store: NodeStore, path: Path) -> UploadTailReader:
    with disk_errors("opening an upload"):
        try:
            return UploadTailReader(store, os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW), path)
        except FileNotFoundError:
            raise UploadNotFound(path.parent.name) from None
