"""Checks a stored blob against its digest, and quarantines it if it is corrupt.

The scrub, pulls and the removal of a member share this code. Quarantine deletes no data, so it is safe for a last copy.
"""

from __future__ import annotations

import asyncio
import errno
import hashlib
import logging
import mmap
import os
import threading
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, cast

from consensus.model.names import Digest
from consensus.model.parts import PartHasher
from consensus.system.disk import SAFE_OPEN_FLAGS
from node.runtime import threads
from node.storage.base import NodeStore, disk_errors
from node.storage.filesystem import FilesystemStore
from node.telemetry import metrics
from replication.stores import BlobNotFound, BlobReader, StoreFailed

if TYPE_CHECKING:
    from node.storage.bucket.store import BucketStore

CHUNK_BYTES = 1024 * 1024
BLOCK_BYTES = 256 * 1024
CORRUPTION_ERRNOS = {errno.EIO, errno.EBADMSG, getattr(errno, "EUCLEAN", errno.EIO)}  # Only Linux has EUCLEAN.

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Corruption:
    """A corrupt copy. `was_quarantined` is false if another process had already removed or replaced it."""

    reason: str
    was_quarantined: bool


async def verify_stored(blobs: NodeStore, digest: Digest) -> bool:
    """Read a whole blob from the disk or bucket, and return whether it is intact.

    A corrupt copy is quarantined, so the blob counts as missing and is fetched again.

    Raises:
        StoreFailed: the disk or service failed.
    """
    try:
        return await quarantine_if_corrupt(blobs, digest) is None
    except BlobNotFound:
        return False


async def quarantine_if_corrupt(blobs: NodeStore, digest: Digest) -> Corruption | None:
    """Read a whole blob from the disk or bucket. Return None if it is intact, and otherwise quarantine it.

    Raises:
        BlobNotFound: the store does not have the blob.
        StoreFailed: the disk or service failed.
    """
    if not isinstance(blobs, FilesystemStore):
        return await _check_object(cast("BucketStore", blobs), digest)

    cancelled = threading.Event()
    try:
        # A large file would occupy a thread of the store's pools for minutes.
        return await threads.acquire_in_new_thread(partial(_check_file, blobs, digest, cancelled), lambda _: None)
    finally:
        cancelled.set()


def count_quarantined(digest: Digest, reason: str) -> None:
    """Log and count a blob that has just been quarantined."""
    log.error("blob_corrupt", extra={"digest": str(digest), "reason": reason})
    metrics.CORRUPT_BLOBS.inc()


class BlobHasher:
    """Hashes an open blob one chunk at a time, without blocking the event loop. `offset` is the progress in bytes.

    With `parts`, it checks those digests, which is much faster. They can be wrong, so a mismatch proves nothing.
    """

    def __init__(self, blobs: NodeStore, reader: BlobReader, digest: Digest, parts: bytes = b"") -> None:
        self.offset = 0
        self._blobs = blobs
        self._reader = reader
        self._digest = digest
        self._parts = parts
        self._part_hasher = PartHasher()
        self._hasher = hashlib.new(digest.algorithm)
        reader.expect(reader.size_bytes)

    @property
    def is_done(self) -> bool:
        """Whether the whole blob has been hashed."""
        return self.offset >= self._reader.size_bytes

    async def hash_next_chunk(self) -> None:
        """Read and hash up to CHUNK_BYTES. Raises StoreFailed."""
        update = self._part_hasher.update if self._parts else self._hasher.update
        length = min(CHUNK_BYTES, self._reader.size_bytes - self.offset)
        if cached := await self._reader.find_cached(self.offset, length):
            descriptor, length = cached
            job = partial(self._hash_cached, os.dup(descriptor), length, update)
            await asyncio.shield(threads.run(self._blobs.hashers, job))
            return

        chunk = await self._reader.read(self.offset, CHUNK_BYTES)
        await threads.run(self._blobs.hashers, partial(update, chunk))
        self.offset += len(chunk)

    def _hash_cached(self, descriptor: int, length: int, update: Callable[[bytes], object]) -> None:
        """Read in blocks that stay in the processor's cache, which the event loop would have to copy otherwise."""
        stop = self.offset + length
        with disk_errors("reading a blob"), open(descriptor, "rb", buffering=0):
            while self.offset < stop:
                block = os.pread(descriptor, min(BLOCK_BYTES, stop - self.offset), self.offset)
                if not block:
                    raise StoreFailed("a blob's file was truncated after it was opened")
                update(block)
                self.offset += len(block)

    def mismatch(self) -> str:
        """Return how the hashed content differs from the digest or the part digests, or "" if it matches."""
        if self._parts:
            return "" if self._part_hasher.digests(self.offset) == self._parts else "a part does not match its digest"
        return _mismatch(self._digest, self._hasher.hexdigest())


class FileVerifier:
    """Verifies files that `open_direct` has opened. It blocks, and is for one thread.

    `should_stop` gets the number of bytes of each read, and may sleep to limit the rate.
    """

    def __init__(self, should_stop: Callable[[int], bool]) -> None:
        self._should_stop = should_stop
        self._buffer = mmap.mmap(-1, CHUNK_BYTES)  # Page-aligned, as O_DIRECT requires.

    def find_corruption(self, descriptor: int, digest: Digest) -> str:
        """Return a description of the file's corruption, or "" if it is intact or the check was stopped.

        A failure is confirmed by a second read, because it may be caused by faulty memory or a transient error.

        Raises:
            OSError: reading failed for a reason other than corruption.
        """
        return self._verify_once(descriptor, digest) and self._verify_once(descriptor, digest)

    def _verify_once(self, descriptor: int, digest: Digest) -> str:
        hasher = hashlib.new(digest.algorithm)
        offset = 0
        try:
            while count := self._read(descriptor, offset):
                hasher.update(memoryview(self._buffer)[:count])
                offset += count
                if self._should_stop(count):
                    return ""
        except OSError as error:
            if error.errno not in CORRUPTION_ERRNOS:
                raise
            return f"the file cannot be read: {error.strerror}"
        return _mismatch(digest, hasher.hexdigest())

    def _read(self, descriptor: int, offset: int) -> int:
        """Read into the buffer from `offset`, and return the number of bytes read, or 0 at the end."""
        if offset >= os.fstat(descriptor).st_size:
            return 0
        try:
            return os.preadv(descriptor, (self._buffer,), offset)
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
        import fcntl  # The CLI imports this module on systems that lack it.

        fcntl.fcntl(descriptor, fcntl.F_SETFL, 0)  # This file system does not support O_DIRECT reads.
        return os.preadv(descriptor, (self._buffer,), offset)


def open_direct(path: Path) -> int:
    """Open a file with O_DIRECT if the file system supports it.

    Reading through the page cache would hide corruption on the disk and evict data that clients need.

    Raises:
        OSError: the file cannot be opened.
    """
    flags = os.O_RDONLY | SAFE_OPEN_FLAGS
    try:
        return os.open(path, flags | os.O_DIRECT)
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
        return os.open(path, flags)


def _check_file(disk: FilesystemStore, digest: Digest, cancelled: threading.Event) -> Corruption | None:
    with disk_errors(f"verifying {digest}"):
        try:
            descriptor = open_direct(disk.path(digest))
        except FileNotFoundError:
            disk.require_readable()
            raise BlobNotFound(str(digest)) from None

        try:
            reason = FileVerifier(lambda _: cancelled.is_set()).find_corruption(descriptor, digest)
            if not reason:
                return None
            disk.require_readable()  # An outage of the whole disk does not show that this blob is corrupt.
            was_quarantined = disk.quarantine(digest, os.fstat(descriptor).st_ino)
        finally:
            os.close(descriptor)

    if was_quarantined:
        count_quarantined(digest, reason)
    return Corruption(reason, was_quarantined)


async def _check_object(bucket: BucketStore, digest: Digest) -> Corruption | None:
    with closing(await bucket.open(digest)) as reader:
        for _ in range(2):  # As for a file, a second read confirms a failure.
            hasher = BlobHasher(bucket, reader, digest)
            while not hasher.is_done:
                await hasher.hash_next_chunk()
            reason = hasher.mismatch()
            if not reason:
                return None

    was_quarantined = await bucket.quarantine(digest, reader.copy_id)
    if was_quarantined:
        count_quarantined(digest, reason)
    return Corruption(reason, was_quarantined)


def _mismatch(digest: Digest, actual_hex: str) -> str:
    return "" if actual_hex == digest.hex else f"the content hashes to {digest.algorithm}:{actual_hex}"
