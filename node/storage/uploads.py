"""Storage for uploads, shared by all gateway processes of the node.

Each upload is a subdirectory with two files: `<uuid>/data` and `<uuid>/state`.
"""

from __future__ import annotations

import asyncio
import os
import re
from collections import Counter
from collections.abc import Callable
from concurrent.futures import Executor, Future
from contextlib import suppress
from functools import partial
from pathlib import Path
from threading import Lock
from typing import Any, TypeVar

from consensus.model.names import Digest
from consensus.state.commands.blobs import BlobDescriptor
from consensus.system import clock, entropy
from node.runtime import threads
from node.storage.base import NodeStore, disk_errors
from node.storage.hashing import ALGORITHMS
from node.storage.upload_session import LockedUpload, discard
from replication.stores import NO_OWNER, ReceivedBody, StoreError, UploadBusy, UploadNotFound, owner_of

BATCH_BYTES = 1024 * 1024
BATCH_CHUNKS = 512  # Limits the per-chunk overhead, which for tiny chunks is many times their size.
MAX_BUFFERED_BYTES = 12 * 1024 * 1024  # Total over all uploads of a process.
MAX_QUEUED_BYTES = 32 * 1024 * 1024  # Total per process of the bytes waiting for a slow disk.
MAX_UNBATCHED_WRITES = 16  # Limits concurrent unbatched writes, and so the number of jobs that other work waits behind.
_COUNT_CACHE_SECONDS = 1.0
_UPLOAD_ID = re.compile(r"[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}")

T = TypeVar("T")


class FilesystemUpload:
    """An Upload stored in local files.

    Chunks are buffered into batches of about 1 MiB, and each batch is written and hashed in one job. The next batch is
    buffered meanwhile. When it is full too, `write` waits for the job, so at most about 2 MiB are in memory. If many
    uploads have buffered a lot of data, and may never send the rest, each chunk is written as soon as it is received.
    """

    def __init__(self, uploads: FilesystemUploads, directory: Path, locked: LockedUpload) -> None:
        self._uploads = uploads
        self._directory = directory
        self._locked = locked
        self._has_lock = True
        self._offset = locked.offset
        self._buffer: list[bytes] = []
        self._buffered_bytes = 0
        self._last_job: Future[Any] | None = None
        self._failure_reported = False
        self._contention_check: Future[bool] | None = None

    @property
    def upload_id(self) -> str:
        """The upload's UUID, which is also the name of its directory."""
        return self._directory.name

    @property
    def directory(self) -> Path:
        """The upload's directory. The content is in its file `data`."""
        return self._directory

    @property
    def written_bytes(self) -> int:
        """The number of bytes that are in the data file and will not be rewritten."""
        return self._locked.offset

    @property
    def offset(self) -> int:
        """The number of bytes received, or after a failure the number of bytes that were kept."""
        return self._locked.offset if self._locked.failure else self._offset

    @property
    def bodies(self) -> list[ReceivedBody]:
        """The requests so far. The caller appends to this list."""
        return self._locked.bodies

    @property
    def is_committed(self) -> bool:
        """Whether an earlier request has committed the upload."""
        return self._locked.committed

    def is_contended(self) -> bool:
        """Return whether another request has just failed to lock the upload.

        If the check could wait for a file server, it runs in a thread, and a later call returns its result.
        """
        if not self._uploads.store.has_file_server:
            return self._locked.is_contended()
        previous = self._contention_check
        if previous and not previous.done():
            return False
        self._contention_check = self._uploads.store.readers.submit(self._locked.is_contended)
        return previous is not None and previous.result()

    async def read(self, offset: int, length: int) -> bytes:
        """Read `length` of the received bytes, or fewer at their end."""
        return await self._after_writing(partial(self._locked.read, offset, length))

    async def has_digest(self, digest: Digest) -> bool:
        """Return whether the bytes received so far have the digest."""
        return await self._after_writing(partial(self._locked.has_digest, digest))

    async def write(self, chunk: bytes) -> None:
        """Append `chunk` to the upload.

        Raises:
            UploadNotFound: the upload is already committed.
            StoreFull: the disk is full.
            StoreFailed: the disk failed.
        """
        self._require_lock()
        if not chunk:
            return
        if self._locked.committed:
            raise UploadNotFound(self.upload_id)
        if self._locked.failure:
            self._failure_reported = True
            raise self._locked.failure

        self._buffer.append(chunk)
        self._buffered_bytes += len(chunk)
        self._uploads.buffered_bytes += len(chunk)
        self._offset += len(chunk)

        is_small = self._buffered_bytes < BATCH_BYTES and len(self._buffer) < BATCH_CHUNKS
        is_memory_low = self._uploads.is_memory_low
        if is_small and not is_memory_low:
            return
        try:
            if self._last_job:
                await threads.wait_for_result(self._last_job)
            if is_memory_low:  # Wait for the write, so that this upload receives no more data meanwhile.
                async with self._uploads.unbatched_slots:
                    await threads.wait_for_result(self._submit(self._locked.append))
            else:
                self._submit(self._locked.append)
        except StoreError:
            self._failure_reported = True
            raise

    async def suspend(self) -> None:
        """Write the buffered chunks and release the upload, so that any gateway can resume it."""
        if not self._has_lock:
            return
        self._has_lock = False
        failure = await threads.wait_for_result(self._submit(partial(_suspend, self._locked)))
        if failure and not self._failure_reported:
            raise failure

    async def commit(self, digest: Digest) -> BlobDescriptor:
        """Verify the upload, store it durably as the blob, and return the facts to record in the log."""
        self._require_lock()
        self._has_lock = False
        return await threads.wait_for_result(
            self._submit(partial(_commit, self._locked, digest), self._uploads.store.committers)
        )

    async def abort(self) -> None:
        """Delete the upload and its data. Idempotent."""
        if self._has_lock:
            self._has_lock = False
            await threads.wait_for_result(self._submit(lambda _: self._locked.abort()))
        else:
            # Use the commit pool, because this job may wait for a commit whose caller was cancelled.
            await threads.wait_for_result(
                self._submit(lambda _: _discard_if_unlocked(self._directory), self._uploads.store.committers)
            )

    async def _after_writing(self, function: Callable[[], T]) -> T:
        """Write the buffered chunks, and then call `function` in the same thread."""

        def job(chunks: list[bytes]) -> T:
            if chunks or self._locked.failure:
                self._locked.append(chunks)
            return function()

        self._require_lock()
        return await threads.wait_for_result(self._submit(job))

    def _require_lock(self) -> None:
        if not self._has_lock:
            raise RuntimeError("this upload has already been suspended, committed or aborted")

    def _submit(self, job: Callable[[list[bytes]], T], executor: Executor | None = None) -> Future[T]:
        """Submit `job` with the buffered chunks, to run after the previous job.

        The previous job may still be running if its caller was cancelled. The default executor is the store's writer
        pool.
        """
        previous = self._last_job
        chunks = self._buffer
        size_bytes = self._buffered_bytes
        self._buffer = []
        self._buffered_bytes = 0
        self._uploads.buffered_bytes -= size_bytes
        self._uploads.add_queued_bytes(size_bytes)

        def in_order() -> T:
            if previous:
                previous.exception()  # Waits. That job was queued earlier, so it has already started.
            try:
                return job(chunks)
            finally:
                chunks.clear()
                self._uploads.add_queued_bytes(-size_bytes)

        future = (executor or self._uploads.store.writers).submit(in_order)
        self._last_job = future
        return future


def _suspend(locked: LockedUpload, chunks: list[bytes]) -> StoreError | None:
    if locked.failure is None and chunks:
        with suppress(StoreError):
            locked.append(chunks)
    locked.suspend()
    return locked.failure


def _commit(locked: LockedUpload, digest: Digest, chunks: list[bytes]) -> BlobDescriptor:
    if locked.failure is None and chunks:
        with suppress(StoreError):  # `commit` raises this error again.
            locked.append(chunks, last=True)
    return locked.commit(digest)


def _discard_if_unlocked(directory: Path) -> None:
    # UploadNotFound: the upload is already deleted. UploadBusy: another request has resumed it and now owns it.
    with suppress(UploadNotFound, UploadBusy):
        discard(directory)


class FilesystemUploads:
    """An UploadStore in one directory, which must be on the same file system as the blobs."""

    def __init__(self, directory: Path, store: NodeStore, incarnation: str) -> None:
        self.store = store
        self.buffered_bytes = 0  # Bytes buffered by this process's uploads and not yet queued for writing.
        self._queued_bytes = 0  # Bytes queued for writing.
        self.unbatched_slots = asyncio.Semaphore(MAX_UNBATCHED_WRITES)
        self._queued_bytes_lock = Lock()
        self._directory = directory
        self._incarnation = incarnation
        self._count: Counter[str] = Counter()
        self._counted_at = -_COUNT_CACHE_SECONDS
        self._creating: set[str] = set()  # Uploads whose directories may not exist yet.
        self._recently_created: set[str] = set()  # Uploads created during or since the last directory listing.

    @classmethod
    def open(cls, directory: Path, store: NodeStore, *, incarnation: str) -> FilesystemUploads:
        """Open the uploads in `directory`, creating it if necessary. Blocks.

        `incarnation` is a random value chosen at each start of the node's supervisor. While it stays the same, no
        written data can have been lost.

        Raises:
            InvalidStore: `directory` is not on the same file system as the blobs.
            StoreFull: the disk is full.
            StoreFailed: the disk failed.
        """
        store.prepare_staging(directory, "uploads")
        return cls(directory, store, incarnation)

    @property
    def is_memory_low(self) -> bool:
        """Whether so much data is in memory that uploads must stop buffering."""
        return self.buffered_bytes >= MAX_BUFFERED_BYTES or self._queued_bytes >= MAX_QUEUED_BYTES

    def add_queued_bytes(self, size_bytes: int) -> None:
        """Add to the count of bytes queued for writing, or subtract once they are written. Thread-safe."""
        with self._queued_bytes_lock:
            self._queued_bytes += size_bytes

    async def begin(self, algorithm: str = "sha256", owner: str = NO_OWNER) -> FilesystemUpload:
        """Create a new, empty upload. An unknown algorithm is treated as sha256."""
        directory = self._directory / entropy.new_uuid(owner)
        hint = algorithm if algorithm in ALGORITHMS else "sha256"
        job = partial(LockedUpload.begin, self.store, self._incarnation, directory, hint)
        self._count[owner_of(owner)] += 1  # Count it at once, because other requests may be about to start uploads.
        self._recently_created.add(directory.name)
        self._creating.add(directory.name)
        try:
            locked = await threads.acquire(self.store.writers, job, LockedUpload.abort)
        finally:
            self._creating.discard(directory.name)
        return FilesystemUpload(self, directory, locked)

    async def resume(self, upload_id: str) -> FilesystemUpload:
        """Lock and reopen an upload. Any id is safe to pass: one that is not a UUID is not found."""
        if not _UPLOAD_ID.fullmatch(upload_id):
            raise UploadNotFound(upload_id[:64])
        directory = self._directory / upload_id
        job = partial(LockedUpload.resume, self.store, self._incarnation, directory)
        locked = await threads.acquire(self.store.writers, job, LockedUpload.suspend)
        return FilesystemUpload(self, directory, locked)

    async def remove_expired(self, idle_seconds: float, owner: str = "") -> int:
        """Delete idle uploads, optionally only those of `owner`, and return their number."""
        now_ms = min(clock.wall_ms(), clock.cluster_ms())
        return await threads.run(self.store.writers, partial(self._remove_idle, now_ms / 1000 - idle_seconds, owner))

    async def count(self) -> Counter[str]:
        """Return the number of open uploads per owner.

        Uploads that other processes start or end are reflected within a second.
        """
        if clock.monotonic() - self._counted_at >= _COUNT_CACHE_SECONDS:
            self._counted_at = clock.monotonic()
            self._recently_created = set(self._creating)
            listed_ids = await threads.run(self.store.readers, self._ids)
            self._count = Counter(map(owner_of, self._recently_created.union(listed_ids)))
        return self._count

    def _ids(self) -> list[str]:
        with disk_errors("listing uploads"):
            return [name for name in os.listdir(self._directory) if _UPLOAD_ID.fullmatch(name)]

    def _remove_idle(self, before: float, owner: str) -> int:
        removed = 0
        for upload_id in self._ids():
            if not upload_id.startswith(owner):
                continue
            # The upload is locked, gone, or cannot be removed right now. A later round tries again.
            with suppress(StoreError):
                removed += discard(self._directory / upload_id, touched_before=before)
        return removed
