"""Uploads that are sent to a bucket while they are being received.

They are staged locally by `node.storage.uploads`, and sent from the staging file.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Coroutine
from typing import Any

from consensus.model.names import Digest
from consensus.state.commands.blobs import BlobDescriptor
from consensus.system.coalesce import result_of
from node.runtime import threads
from node.storage.bucket.multipart import MAX_CONCURRENT_PARTS
from node.storage.bucket.store import BucketStore
from node.storage.uploads import FilesystemUpload, FilesystemUploads
from replication.stores import NO_OWNER, DigestMismatch, ReceivedBody, RecordBlob

# `write` waits when more bytes than this are unsent. With large parts, the limit is one part more than can be in
# flight.
MAX_LAG_BYTES = 64 * 1024 * 1024
LAG_WAIT_SECONDS = 10.0  # How long `write` waits, once per stall. A temporary outage is no reason to reject bytes.
DRAIN_SECONDS = 5.0  # How long `suspend` waits for parts in flight. Unfinished parts are sent again later.
COMMIT_SECONDS = 120.0


class BucketUpload:
    """An Upload to a bucket.

    `suspend`, `commit` and `abort` run to completion even if the caller is cancelled.
    """

    def __init__(self, store: BucketStore, staged: FilesystemUpload) -> None:
        self._store = store
        self._staged = staged
        self._has_lock = True
        self.is_contended = staged.is_contended
        self.read = staged.read
        self.has_digest = staged.has_digest
        self._multipart = store.new_multipart_upload(staged.directory)
        self._max_lag_bytes = max(MAX_LAG_BYTES, (MAX_CONCURRENT_PARTS + 1) * store.client.settings.part_bytes)
        self._stalled_at_bytes = -1  # The number of bytes that had been sent when a wait last timed out.
        store.multipart_uploads[staged.directory] = self._multipart
        if staged.offset:
            store.client.call_soon(self._multipart.load_progress, staged.offset)

    @property
    def upload_id(self) -> str:
        """The upload's UUID."""
        return self._staged.upload_id

    @property
    def offset(self) -> int:
        """The number of bytes received so far."""
        return self._staged.offset

    @property
    def bodies(self) -> list[ReceivedBody]:
        """The requests so far. The caller appends to this list."""
        return self._staged.bodies

    @property
    def is_committed(self) -> bool:
        """Whether an earlier request has committed the upload."""
        return self._staged.is_committed

    async def write(self, chunk: bytes) -> None:
        """Append `chunk` to the staging file, and wait if the upload to the bucket is too far behind."""
        await self._staged.write(chunk)
        written = self._staged.written_bytes
        self._multipart.advance(written)
        sent = self._multipart.sent_bytes
        if written - sent > self._max_lag_bytes and sent != self._stalled_at_bytes:
            try:
                async with asyncio.timeout(LAG_WAIT_SECONDS):
                    await self._run(self._multipart.wait_for_lag(written, self._max_lag_bytes))
            except TimeoutError:
                self._stalled_at_bytes = self._multipart.sent_bytes

    async def suspend(self) -> None:
        """Save the progress and release the upload, so that any gateway can resume it."""
        await _shielded(self._suspend())

    async def commit(self, digest: Digest, record: RecordBlob | None = None) -> BlobDescriptor:
        """Verify the upload, complete it in the bucket, and return the facts to record in the log."""
        return await _shielded(self._commit(digest, record))

    async def abort(self) -> None:
        """Abort the multipart upload and delete the staging files. Idempotent."""
        await _shielded(self._abort())

    async def _suspend(self) -> None:
        if self._mark_released():
            try:
                await self._drain(DRAIN_SECONDS)
            finally:
                self._unregister()
                await self._staged.suspend()

    async def _commit(self, digest: Digest, record: RecordBlob | None) -> BlobDescriptor:
        if not self._mark_released():
            raise RuntimeError("this upload has already been suspended, committed or aborted")
        try:
            await self._drain(COMMIT_SECONDS)  # Wait here, where it occupies no thread.
            fact = await self._staged.commit(digest, record)
        except DigestMismatch:
            self._store.client.submit(self._multipart.abort())
            raise
        finally:
            self._unregister()
        self._store.client.submit(self._multipart.abort())  # Discards the parts if the blob already existed.
        return fact

    async def _abort(self) -> None:
        if self._mark_released():
            self._unregister()
            await self._run(self._multipart.abort())
        await self._staged.abort()

    async def _drain(self, seconds: float) -> None:
        if self._staged.written_bytes:  # Otherwise no part has been started.
            await self._run(self._multipart.drain(seconds))

    def _mark_released(self) -> bool:
        """Mark the upload as released, and return whether this is the first call to do so."""
        had_lock = self._has_lock
        self._has_lock = False
        return had_lock

    def _unregister(self) -> None:
        """Unregister the multipart upload, unless another request has already resumed and replaced it."""
        if self._store.multipart_uploads.get(self._staged.directory) is self._multipart:
            del self._store.multipart_uploads[self._staged.directory]

    async def _run[T](self, work: Coroutine[Any, Any, T]) -> T:
        return await threads.wait_for_result(self._store.client.submit(work))


class BucketUploads:
    """An UploadStore whose uploads are staged locally in `staged` and committed to `store`."""

    def __init__(self, store: BucketStore, staged: FilesystemUploads) -> None:
        self._store = store
        self._staged = staged
        self.require_space = staged.require_space

    async def begin(self, algorithm: str = "sha256", owner: str = NO_OWNER, *, on_disk: bool = False) -> BucketUpload:
        """Create a new, empty upload."""
        return BucketUpload(self._store, await self._staged.begin(algorithm, owner, on_disk=on_disk))

    async def resume(self, upload_id: str) -> BucketUpload:
        """Lock and reopen an upload, including its saved multipart progress."""
        return BucketUpload(self._store, await self._staged.resume(upload_id))

    async def remove_expired(self, idle_seconds: float, owner: str = "") -> int:
        """Delete idle uploads and return their number. The bucket cleanup removes their parts later."""
        return await self._staged.remove_expired(idle_seconds, owner)

    async def count(self) -> Counter[str]:
        """Return the number of open uploads per owner."""
        return await self._staged.count()


async def _shielded[T](work: Coroutine[Any, Any, T]) -> T:
    task = asyncio.get_running_loop().create_task(work)
    task.add_done_callback(_retrieve_exception)
    return await result_of(task)


def _retrieve_exception(done: asyncio.Task[Any]) -> None:
    """Mark the task's exception as retrieved. The caller handles it, unless it was cancelled."""
    if not done.cancelled():
        done.exception()
