"""Fetches the in-progress uploads of other members, so that most of a blob is already here when its push ends.

The digest is not known during the upload, so the data is written to a local upload that is never committed. Once the
digest is known, the blob's download adopts as much of that data as matches the part digests
(`DownloadStore.open_download`). Corrupt or repeated data therefore wastes bandwidth but does no other harm.

The bytes come in range requests, within the same limits as those of a blob. Only bytes that the upload already has are
requested, because slices that waited for new data would arrive in a burst, long after their bandwidth was acquired.
"""

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from typing import Protocol

from consensus.model.names import Digest, StoreId
from consensus.system import clock
from consensus.system.tasks import TaskSet, cancel_all, first_result
from replication.fetch.ratelimit import BandwidthLimiter
from replication.fetch.sources import BlobRequest, Priority
from replication.peers.directory import PeerError, PeerUnreachable, UploadEnded
from replication.peers.messages import RemoteUpload
from replication.stores import BlobStore, StoreError, Upload, UploadNotFound, UploadStore
from replication.timing import RECHECK_SECONDS, UPDATE_SECONDS

MAX_FOLLOWED = 32
MAX_STORED_BYTES = 32 * 1024**3  # Of the uploads that are followed, and of the data left by others.
IDLE_SECONDS = 30.0  # Following stops after this long without data, until the upload is announced again.
EXPIRY_SECONDS = 300.0  # How long its data is then kept.
MAX_SLICES = 16  # In flight or in memory, per upload.
MIN_SLICE_BYTES = 32 * 1024  # Fewer new bytes are requested only when the upload pauses.
MAX_SLICE_BYTES = 1024 * 1024

log = logging.getLogger(__name__)


class UploadSource(Protocol):
    """A client that reads the uploads of other members. Its calls raise UploadEnded, or another PeerError."""

    async def upload_size(self, remote_upload: RemoteUpload, min_bytes: int) -> int:
        """Return the current size of the upload, after waiting briefly for it to reach `min_bytes`."""

    async def read_upload(self, remote_upload: RemoteUpload, start: int, stop: int) -> bytes:
        """Return the bytes from `start` to `stop` (exclusive), or fewer if the upload lacks them."""

    async def store_of(self, member: str) -> StoreId | None:
        """Return the member's store ID, or None if another member has already claimed that ID."""


@dataclass(eq=False, slots=True)
class Followed:
    """The state of one followed upload. `upload_id` names the local upload that has its data, once there is one."""

    priority: Priority
    upload_id: str = ""
    stored_bytes: int = 0
    last_data_at: float = 0.0
    task: asyncio.Task[None] | None = None
    committed: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def is_active(self) -> bool:
        """Whether the upload is being followed now."""
        return self.task is not None and not self.task.done()

    async def progress(self) -> AsyncGenerator[int]:
        """Yield the number of bytes that this member has, at once and after each change, until following stops."""
        reported_bytes = None
        while self.task and not self.task.done():
            if reported_bytes != self.stored_bytes:
                reported_bytes = self.stored_bytes
                yield reported_bytes
            await asyncio.wait([self.task], timeout=UPDATE_SECONDS)


class UploadFollower:
    """Follows the uploads of other members into `uploads`. `delay_transfer` is `Fetcher.delay_until`. Close it."""

    def __init__(
        self,
        source: UploadSource,
        limiter: BandwidthLimiter,
        uploads: UploadStore,
        blobs: BlobStore,
        delay_transfer: Callable[[Digest, asyncio.Task[None]], None],
    ) -> None:
        self._source = source
        self._limiter = limiter
        self._uploads = uploads
        self._blobs = blobs
        self._delay_transfer = delay_transfer
        self._followed: dict[RemoteUpload, Followed] = {}
        self._tasks = TaskSet()

    @property
    def stored_bytes(self) -> int:
        """The bytes that are stored of all uploads."""
        return sum(followed.stored_bytes for followed in self._followed.values())

    def start(self, remote_upload: RemoteUpload, priority: Priority = Priority.PREFETCH) -> Followed | None:
        """Start or continue to follow an upload. Return None if too many uploads or bytes are followed."""
        followed = self._followed.get(remote_upload) or Followed(priority)
        if followed.is_active:
            return followed
        active_count = sum(other.is_active for other in self._followed.values())
        if active_count >= MAX_FOLLOWED or self.stored_bytes >= MAX_STORED_BYTES:
            return None

        self._followed[remote_upload] = followed
        followed.last_data_at = clock.monotonic()
        followed.task = self._tasks.start(self._run(remote_upload, followed))
        return followed

    def finish(self, remote_upload: RemoteUpload, blob: BlobRequest) -> None:
        """Stop following an upload that has become a blob. A transfer of that blob waits for the slices in flight."""
        if followed := self._followed.pop(remote_upload, None):
            followed.committed.set()
            self._delay_transfer(blob.digest, self._tasks.start(self._finish(followed, blob)))

    async def remove_expired(self) -> int:
        """Remove the data of abandoned uploads, and return their number. Raises StoreError."""
        cutoff = clock.monotonic() - EXPIRY_SECONDS
        for remote_upload, followed in [*self._followed.items()]:
            if not followed.is_active and followed.last_data_at < cutoff:
                del self._followed[remote_upload]
        return await self._uploads.remove_expired(EXPIRY_SECONDS)

    async def close(self) -> None:
        """Stop following."""
        await self._tasks.cancel()

    async def _finish(self, followed: Followed, blob: BlobRequest) -> None:
        """Wait until the data is unlocked, so that the download can adopt it. Delete it if the blob is stored."""
        assert followed.task
        await asyncio.wait([followed.task])
        with suppress(StoreError):
            if followed.upload_id and await self._blobs.stat(blob.digest) == blob.size_bytes:
                upload = await self._uploads.resume(followed.upload_id)
                await upload.abort()

    async def _run(self, remote_upload: RemoteUpload, followed: Followed) -> None:
        try:
            store = await self._source.store_of(remote_upload.member)
            if store is None:
                return
            upload = await self._open_local_upload(followed)
            try:
                await self._receive(remote_upload, followed, store, upload)
            finally:
                await upload.suspend()
        except UploadEnded:
            pass
        except (PeerError, StoreError) as error:
            log.info("upload_mirror_failed", extra={"member": remote_upload.member, "reason": str(error)})

    async def _open_local_upload(self, followed: Followed) -> Upload:
        if followed.upload_id:
            with suppress(UploadNotFound):
                return await self._uploads.resume(followed.upload_id)
        upload = await self._uploads.begin()
        followed.upload_id = upload.upload_id
        return upload

    async def _receive(self, remote_upload: RemoteUpload, followed: Followed, store: StoreId, upload: Upload) -> None:
        while not followed.committed.is_set() and self._may_continue(followed):
            try:
                async with aclosing(self._slices(remote_upload, followed, store, upload.offset)) as slices:
                    async for content in slices:
                        await upload.write(content)
                        followed.stored_bytes = upload.offset
                        followed.last_data_at = clock.monotonic()
            except PeerUnreachable:
                await asyncio.sleep(RECHECK_SECONDS)

    def _may_continue(self, followed: Followed) -> bool:
        return clock.monotonic() - followed.last_data_at < IDLE_SECONDS and self.stored_bytes < MAX_STORED_BYTES

    async def _slices(
        self, remote_upload: RemoteUpload, followed: Followed, store: StoreId, offset: int
    ) -> AsyncGenerator[bytes]:
        """Yield the upload from `offset` on. An error is raised after the slices that were requested before it."""
        requested = asyncio.Queue[asyncio.Task[bytes]]()
        room = asyncio.Semaphore(MAX_SLICES)
        tasks: set[asyncio.Task[bytes]] = set()

        async def fetch(span: range, started: asyncio.Event) -> bytes:
            async with self._limiter.reserve(followed, store, len(span)):
                started.set()
                content = await self._source.read_upload(remote_upload, span.start, span.stop)
            if len(content) < len(span):
                raise PeerUnreachable("the upload has become shorter")
            return content

        async def request_slices(start: int) -> bytes:
            size_bytes = start
            while self._may_continue(followed):
                if start >= size_bytes:
                    size_bytes = await self._source.upload_size(remote_upload, start + MIN_SLICE_BYTES)
                    continue
                await room.acquire()
                slice_bytes = min(MAX_SLICE_BYTES, self._limiter.request_bytes(followed, store, MAX_SLICES // 2))
                span = range(start, min(size_bytes, start + slice_bytes))
                started = asyncio.Event()
                task = asyncio.create_task(fetch(span, started))
                tasks.add(task)
                await started.wait()  # Only one slice waits for the limits, so that uploads take turns.
                requested.put_nowait(task)
                start = span.stop
            return b""

        async def until_committed() -> bytes:
            await followed.committed.wait()
            return b""

        requesting = asyncio.create_task(first_result(request_slices(offset), until_committed()))
        requesting.add_done_callback(requested.put_nowait)
        tasks.add(requesting)
        try:
            while content := await (task := await requested.get()):
                tasks.remove(task)
                room.release()
                yield content
        finally:
            await cancel_all(tasks)
