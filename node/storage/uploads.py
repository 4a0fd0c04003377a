"""Storage for uploads, shared by all gateway processes of the node.

An upload starts as an entry in a table (`node.storage.empty_uploads`). Between later requests it is a subdirectory with
two files, `<uuid>/data` and `<uuid>/state` (`node.storage.upload_session`).
"""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Callable
from concurrent.futures import Executor, Future
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from threading import Lock
from typing import Any

from consensus.model.names import Digest
from consensus.state.commands.blobs import BlobDescriptor
from consensus.system import clock, entropy
from node.runtime import threads
from node.storage.base import NodeStore, disk_errors
from node.storage.empty_uploads import EmptyUploads, table_path
from node.storage.hashing import ALGORITHMS
from node.storage.upload_session import WHOLE_BLOB_SUFFIX, LockedUpload, discard, is_recent
from node.storage.write_slots import WriteSlots
from replication.stores import NO_OWNER, ReceivedBody, RecordBlob, StoreError, UploadBusy, UploadNotFound, owner_of

BATCH_BYTES = 1024 * 1024
BATCH_CHUNKS = 512  # Limits the per-chunk overhead, which for tiny chunks is many times their size.
MAX_BUFFERED_BYTES = 12 * 1024 * 1024  # Total over all uploads of a process.
MAX_QUEUED_BYTES = 32 * 1024 * 1024  # Total per process of the bytes waiting for a slow disk.
MAX_UNBATCHED_WRITES = 16  # Limits concurrent unbatched writes, and so the number of jobs that other work waits behind.
_COUNT_CACHE_SECONDS = 1.0
_UPLOAD_ID = re.compile(r"[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}")


class FilesystemUpload:
    """An Upload stored in local files.

    Chunks are buffered into batches of about 1 MiB, and each batch is written and hashed in one job. The next batch is
    buffered meanwhile. When it is full too, `write` waits for the job, so at most about 2 MiB are in memory. If many
    uploads have buffered a lot of data, and may never send the rest, each chunk is written as soon as it is received.
    """

    def __init__(self, uploads: FilesystemUploads, locked: LockedUpload) -> None:
        self._uploads = uploads
        self._locked = locked
        self._has_lock = True
        self._opened_at = clock.monotonic()
        self._offset = locked.offset
        self._buffer: list[bytes] = []
        self._buffered_bytes = 0
        self._last_job: Future[Any] | None = None
        self._failure_reported = False
        self._contention_check: Future[bool] | None = None

    @property
    def upload_id(self) -> str:
        """The upload's UUID, which is also the name of its directory."""
        return self._locked.upload_id

    @property
    def directory(self) -> Path:
        """The upload's directory. The content is in its file `data`."""
        return Path(self._locked.directory)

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
                async with self._uploads.unbatched_slots.slot(self._opened_at):
                    await threads.wait_for_result(self._submit(self._locked.append))
            elif self._locked.has_files:
                self._submit(self._locked.append)
            else:  # Other members follow an upload from this size on, and must find its file.
                await threads.wait_for_result(self._submit(self._locked.append))
        except StoreError:
            self._failure_reported = True
            raise

    async def suspend(self) -> None:
        """Write the buffered chunks and release the upload, so that any gateway can resume it."""
        if not self._has_lock:
            return
        self._has_lock = False
        if self._is_untouched:
            self._locked.suspend()
            return
        failure = await threads.wait_for_result(self._submit(partial(_suspend, self._locked)))
        if failure and not self._failure_reported:
            raise failure

    async def commit(self, digest: Digest, record: RecordBlob | None = None) -> BlobDescriptor:
        """Verify the upload, store it durably as the blob, and return the facts to record in the log."""
        self._require_lock()
        self._has_lock = False
        job = partial(_commit, self._locked, digest, record)
        blob = await threads.wait_for_result(self._submit(job, self._uploads.store.committers))
        if self._locked.has_ended:
            self._uploads.stop_counting(self.upload_id)
        return blob

    async def abort(self) -> None:
        """Delete the upload and its data. Idempotent."""
        had_lock = self._has_lock
        self._has_lock = False
        if had_lock and self._is_untouched:
            self._locked.abort()
        elif had_lock:
            await threads.wait_for_result(self._submit(lambda _: self._locked.abort()))
        elif not self._locked.has_ended:
            # Use the commit pool, because this job may wait for a commit whose caller was cancelled.
            discard_unlocked = partial(self._uploads.discard_if_unlocked, self.upload_id)
            await threads.wait_for_result(self._submit(lambda _: discard_unlocked(), self._uploads.store.committers))
        self._uploads.stop_counting(self.upload_id)

    @property
    def _is_untouched(self) -> bool:
        """Whether the upload is only an entry in the table, so that releasing it needs no thread."""
        return not (self._buffer or self._last_job or self._locked.has_files)

    async def _after_writing[T](self, function: Callable[[], T]) -> T:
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

    def _submit[T](self, job: Callable[[list[bytes]], T], executor: Executor | None = None) -> Future[T]:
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


def _commit(locked: LockedUpload, digest: Digest, record: RecordBlob | None, chunks: list[bytes]) -> BlobDescriptor:
    if locked.failure is None and chunks:
        with suppress(StoreError):  # `commit` raises this error again.
            locked.append(chunks, last=True)
    return locked.commit(digest, record)


class FilesystemUploads:
    """An UploadStore in one directory, which must be on the same file system as the blobs."""

    def __init__(self, directory: Path, store: NodeStore, incarnation: str) -> None:
        self.store = store
        self.buffered_bytes = 0  # Bytes buffered by this process's uploads and not yet queued for writing.
        self._queued_bytes = 0  # Bytes queued for writing.
        self.unbatched_slots = WriteSlots(MAX_UNBATCHED_WRITES)
        self._queued_bytes_lock = Lock()
        self._directory = directory
        self._incarnation = incarnation
        self._empty = store.staging.enter_context(closing(EmptyUploads(table_path(directory))))
        self._count: Counter[str] = Counter()
        self._counted_ids: set[str] = set()
        self._counted_at = -_COUNT_CACHE_SECONDS
        self._creating: set[str] = set()  # Uploads whose directories may not exist yet.
        self._recently_created: set[str] = set()  # Uploads created during or since the last listing.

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

    async def begin(
        self, algorithm: str = "sha256", owner: str = NO_OWNER, *, on_disk: bool = False
    ) -> FilesystemUpload:
        """Create a new, empty upload. An unknown algorithm is treated as sha256."""
        upload_id = entropy.new_uuid(owner)
        hint = algorithm if algorithm in ALGORITHMS else "sha256"
        self._count[owner_of(owner)] += 1  # Count it at once, because other requests may be about to start uploads.
        self._counted_ids.add(upload_id)
        self._recently_created.add(upload_id)
        self._creating.add(upload_id)
        try:
            await self.require_space(0)
            arguments = (self.store, self._incarnation, f"{self._directory}/{upload_id}", hint)
            if not on_disk and (entry := self._empty.add(upload_id, hint)):
                return FilesystemUpload(self, LockedUpload(*arguments, entry))
            job = partial(LockedUpload.begin, *arguments)
            return FilesystemUpload(self, await threads.acquire(self.store.writers, job, LockedUpload.abort))
        finally:
            self._creating.discard(upload_id)

    async def resume(self, upload_id: str) -> FilesystemUpload:
        """Lock and reopen an upload. Any id is safe to pass: one that is not a UUID is not found."""
        if not _UPLOAD_ID.fullmatch(upload_id):
            raise UploadNotFound(upload_id[:64])
        arguments = (self.store, self._incarnation, f"{self._directory}/{upload_id}")
        entry = self._empty.lock(upload_id)
        if entry and not entry.may_have_files:
            return FilesystemUpload(self, LockedUpload(*arguments, entry.algorithm, entry))
        if not entry and (cached := LockedUpload.resume_if_cached(*arguments)):
            return FilesystemUpload(self, cached)

        job = partial(LockedUpload.reset, *arguments, entry) if entry else partial(LockedUpload.resume, *arguments)
        return FilesystemUpload(self, await threads.acquire(self.store.writers, job, LockedUpload.suspend))

    async def require_space(self, size_bytes: int) -> None:
        """Raise StoreFull unless this many more bytes fit. A local disk answers from memory, so it needs no thread."""
        if self.store.has_file_server:
            await threads.run(self.store.writers, partial(self.store.require_free_space, size_bytes))
        else:
            self.store.require_free_space(size_bytes)

    def stop_counting(self, upload_id: str) -> None:
        """Take an upload that has ended out of the result of `count`."""
        self._recently_created.discard(upload_id)
        if upload_id in self._counted_ids:
            self._counted_ids.remove(upload_id)
            owner = owner_of(upload_id)
            self._count[owner] -= 1
            if not self._count[owner]:
                del self._count[owner]

    def discard_if_unlocked(self, upload_id: str) -> None:
        """Delete an upload, unless it has ended or another request has resumed it. Blocks, and raises StoreFailed."""
        with suppress(UploadNotFound, UploadBusy):
            if entry := self._empty.lock(upload_id, is_request=False):
                entry.remove()
            discard(self._directory / upload_id)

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
            self._counted_ids = self._recently_created.union(listed_ids)
            self._count = Counter(map(owner_of, self._counted_ids))
        return self._count

    def _ids(self) -> set[str]:
        # The table is read first, because an upload gets its directory before it leaves the table.
        return {*self._empty.started_ms(), *filter(_UPLOAD_ID.fullmatch, self._names())}

    def _names(self) -> list[str]:
        with disk_errors("listing uploads"):
            return os.listdir(self._directory)

    def _remove_idle(self, before: float, owner: str) -> int:
        removed = set()
        for upload_id, started_ms in self._empty.started_ms().items():
            if upload_id.startswith(owner) and not is_recent(started_ms / 1000, before):
                with suppress(UploadBusy):
                    if entry := self._empty.lock(upload_id, is_request=False):
                        entry.remove()
                        removed.add(upload_id)

        for name in self._names():
            upload_id = name.removesuffix(WHOLE_BLOB_SUFFIX)
            if not (upload_id.startswith(owner) and _UPLOAD_ID.fullmatch(upload_id)):
                continue
            # The upload is locked, gone, or cannot be removed right now. A later round tries again.
            with suppress(StoreError, OSError):
                if name != upload_id:
                    self._remove_leftover(upload_id)
                elif discard(self._directory / name, touched_before=before):
                    removed.add(upload_id)
        return len(removed)

    def _remove_leftover(self, upload_id: str) -> None:
        """Delete the file of a small blob whose request has crashed. Raises UploadBusy while the request runs."""
        entry = self._empty.lock(upload_id, is_request=False)
        try:
            os.unlink(f"{self._directory}/{upload_id}{WHOLE_BLOB_SUFFIX}")
        finally:
            if entry:
                entry.release()
