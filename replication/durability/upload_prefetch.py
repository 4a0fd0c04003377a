"""Prefetches in-progress uploads from other nodes, so that most of a blob is already here when its push ends.

The digest is not known during the upload, so the data is written to a local upload that is never committed. Once the
digest is known, the blob's download adopts as much of that data as matches the part digests
(`DownloadStore.open_download`). Corrupt or repeated data therefore wastes bandwidth but does no other harm.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, aclosing, asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import Protocol

from consensus.model.names import Digest, StoreId
from consensus.system import clock
from replication.fetch import ledbat
from replication.fetch.ratelimit import UNLIMITED, UPLOAD_PREFETCH_CONSUMER, BandwidthLimiter
from replication.fetch.sources import BlobRequest
from replication.peers.directory import PeerError, PeerProtocolError, PeerUnreachable, UploadEnded
from replication.peers.messages import RemoteUpload
from replication.stores import BlobStore, StoreError, Upload, UploadNotFound, UploadStore

MAX_PREFETCHES = 32
MAX_STORED_BYTES = 32 * 1024**3  # Across active prefetches and the data left by inactive ones.
IDLE_SECONDS = 30.0  # A prefetch stops after this long without data, until the upload is announced again.
EXPIRY_SECONDS = 300.0  # How long the data of an inactive prefetch is kept.
RETRY_SECONDS = 0.5
# How long a prefetch may keep receiving after its upload is committed. It is extended if the rest should arrive in the
# same time again.
DRAIN_SECONDS = 1.0
MAX_CONCURRENT_SLICES = 6  # Slices in flight or waiting for bandwidth, per upload. Enough for most round-trip times.
MAX_SLICE_BYTES = 1024 * 1024  # Slices are buffered in memory, so their size is limited.

log = logging.getLogger(__name__)


class UploadSource(Protocol):
    """A client that reads in-progress uploads from other members."""

    def stream_upload(
        self, remote_upload: RemoteUpload, start: int
    ) -> AbstractAsyncContextManager[AsyncIterator[bytes]]:
        """Stream the bytes that the upload has received, starting at `start`.

        If there are no such bytes yet, this waits briefly and may return an empty stream.

        Raises:
            UploadEnded: the upload no longer exists.
            PeerError: the request failed.
        """

    async def store_of(self, member: str) -> StoreId | None:
        """Return the member's store ID, or None if another member has already claimed that ID.

        Raises:
            PeerError: the member's identity could not be fetched.
        """


class BlobFetcher(Protocol):
    """The operations of the fetcher that upload prefetching uses."""

    def prefetch(self, requests: list[BlobRequest]) -> None:
        """Queue blobs that will probably be requested soon."""

    def delay_until(self, digest: Digest, task: asyncio.Task[None]) -> None:
        """Delay the blob's transfer until `task`, which has locked part of its data, has finished."""


@dataclass(eq=False, slots=True)
class _PrefetchState:
    """The state of one prefetch. `upload_id` is the ID of the local upload that stores the data."""

    upload_id: str = ""
    stored_bytes: int = 0
    last_data_at: float = field(default_factory=clock.monotonic)
    task: asyncio.Task[None] | None = None
    has_readers: bool = False

    @property
    def is_active(self) -> bool:
        return self.task is not None and not self.task.done()


class UploadPrefetcher:
    """Prefetches the uploads of other members to this node.

    The data is written to `uploads`, and ends up in `blobs` once the fetcher has adopted it. Uploads that clients
    read while they grow come from `reader_source`, if it is given.
    """

    def __init__(
        self,
        source: UploadSource,
        uploads: UploadStore,
        blobs: BlobStore,
        fetcher: BlobFetcher,
        *,
        reader_source: UploadSource | None = None,
    ) -> None:
        self._source = source
        self._reader_source = reader_source or source
        self._uploads = uploads
        self._blobs = blobs
        self._fetcher = fetcher
        self.received_bytes = 0
        self._prefetches: dict[RemoteUpload, _PrefetchState] = {}
        self._finishing: set[asyncio.Task[None]] = set()

    @property
    def active_count(self) -> int:
        """The number of uploads that are currently being prefetched."""
        return sum(prefetch.is_active for prefetch in self._prefetches.values())

    @property
    def stored_bytes(self) -> int:
        """The bytes stored for active and inactive prefetches."""
        return sum(prefetch.stored_bytes for prefetch in self._prefetches.values())

    def start(self, remote_upload: RemoteUpload, *, has_readers: bool = False) -> bool:
        """Start or continue prefetching the upload. Return False if the prefetch or size limit has been reached."""
        prefetch = self._prefetches.get(remote_upload)
        if prefetch and prefetch.is_active:
            return True
        if self.active_count >= MAX_PREFETCHES or self.stored_bytes >= MAX_STORED_BYTES:
            return False

        prefetch = self._prefetches.setdefault(remote_upload, _PrefetchState(has_readers=has_readers))
        prefetch.task = asyncio.get_running_loop().create_task(self._run(remote_upload, prefetch))
        return True

    def received_bytes_of(self, remote_upload: RemoteUpload) -> int:
        """Return how much of an upload this node has."""
        prefetch = self._prefetches.get(remote_upload)
        return prefetch.stored_bytes if prefetch else 0

    def local_upload_id(self, remote_upload: RemoteUpload) -> str:
        """Return the ID of the local upload that stores a prefetch's data, or "" if there is none yet."""
        prefetch = self._prefetches.get(remote_upload)
        return prefetch.upload_id if prefetch else ""

    def finish(self, remote_upload: RemoteUpload, request: BlobRequest) -> None:
        """Finish prefetching an upload that was committed as the given blob, and fetch the rest normally."""
        if prefetch := self._prefetches.pop(remote_upload, None):
            task = asyncio.get_running_loop().create_task(self._finish(prefetch, request))
            self._finishing.add(task)
            task.add_done_callback(self._finishing.discard)
            self._fetcher.delay_until(request.digest, task)
        self._fetcher.prefetch([request])

    async def remove_expired(self) -> int:
        """Remove the data of abandoned prefetches, and return how many were removed. Call this about once a minute.

        Raises:
            StoreError: the data could not be removed.
        """
        cutoff = clock.monotonic() - EXPIRY_SECONDS
        for remote_upload, prefetch in [*self._prefetches.items()]:
            if not prefetch.is_active and prefetch.last_data_at < cutoff:
                del self._prefetches[remote_upload]
        return await self._uploads.remove_expired(EXPIRY_SECONDS)

    async def close(self) -> None:
        """Stop all prefetches."""
        tasks = [*self._finishing, *(prefetch.task for prefetch in self._prefetches.values() if prefetch.task)]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _finish(self, prefetch: _PrefetchState, request: BlobRequest) -> None:
        """Stop the prefetch and unlock its data, so that the blob's download can adopt it.

        If the blob is already present, the prefetched data is deleted instead.
        """
        if prefetch.task:
            await _drain(prefetch, prefetch.task, request.size_bytes)
            prefetch.task.cancel()
            await asyncio.wait({prefetch.task})

        with suppress(StoreError):
            if prefetch.upload_id and await self._blobs.stat(request.digest) == request.size_bytes:
                upload = await self._uploads.resume(prefetch.upload_id)
                await upload.abort()

    async def _run(self, remote_upload: RemoteUpload, prefetch: _PrefetchState) -> None:
        try:
            if await self._source.store_of(remote_upload.member) is None:
                return
            upload = await self._open_local_upload(prefetch)
            try:
                await self._receive(remote_upload, prefetch, upload)
            finally:
                await upload.suspend()
        except UploadEnded:
            pass
        except (PeerError, StoreError) as error:
            log.info("upload_mirror_failed", extra={"member": remote_upload.member, "reason": str(error)})

    async def _open_local_upload(self, prefetch: _PrefetchState) -> Upload:
        if prefetch.upload_id:
            with suppress(UploadNotFound):
                return await self._uploads.resume(prefetch.upload_id)
        upload = await self._uploads.begin()
        prefetch.upload_id = upload.upload_id
        return upload

    async def _receive(self, remote_upload: RemoteUpload, prefetch: _PrefetchState, upload: Upload) -> None:
        source = self._reader_source if prefetch.has_readers else self._source
        prefetch.last_data_at = clock.monotonic()
        while clock.monotonic() - prefetch.last_data_at < IDLE_SECONDS and self.stored_bytes < MAX_STORED_BYTES:
            try:
                async with source.stream_upload(remote_upload, upload.offset) as chunks:
                    async for chunk in chunks:
                        await upload.write(chunk)
                        self.received_bytes += len(chunk)
                        prefetch.stored_bytes = upload.offset
                        prefetch.last_data_at = clock.monotonic()
                        if self.stored_bytes >= MAX_STORED_BYTES:
                            return
            except PeerUnreachable:
                await asyncio.sleep(RETRY_SECONDS)


async def _drain(prefetch: _PrefetchState, task: asyncio.Task[None], size_bytes: int) -> None:
    """Wait for the bytes in flight, and keep waiting while the rest should arrive in one more interval.

    New range requests for the remainder would take longer to reach the same speed.
    """
    while not task.done():
        before = prefetch.stored_bytes
        await asyncio.wait({task}, timeout=DRAIN_SECONDS)
        received_bytes = prefetch.stored_bytes - before
        missing_bytes = size_bytes - prefetch.stored_bytes
        if received_bytes < max(1, missing_bytes):
            break


class RangedUploadSource(Protocol):
    """An UploadSource that also supports bounded ranges and size queries."""

    def stream_upload(
        self, remote_upload: RemoteUpload, start: int, stop: int | None = None
    ) -> AbstractAsyncContextManager[AsyncIterator[bytes]]:
        """Stream the upload from `start` like `UploadSource.stream_upload`, ending before `stop` if that is given."""

    async def upload_size(self, remote_upload: RemoteUpload, min_bytes: int) -> int:
        """Return the current size of the upload, waiting briefly for it to reach `min_bytes`.

        Raises:
            UploadEnded: the upload no longer exists.
            PeerError: the request failed.
        """

    async def store_of(self, member: str) -> StoreId | None:
        """Return the member's store ID, or None if another member has already claimed that ID."""


class ThrottledUploads:
    """A rate-limited UploadSource that acquires bandwidth before each range request.

    An open-ended stream cannot be throttled, because socket buffers keep it flowing for many round trips after the
    reader stops. This class therefore requests a few slices at a time, as blob transfers do. Each slice must arrive in
    full before bandwidth is acquired for its successor. Only bytes that the upload has already received are requested,
    because slices that waited for new data would arrive in a burst, long after their bandwidth was acquired.

    Without a limit, the slices from a store that is distant according to `rtt_seconds` use only spare capacity. With
    `has_readers`, they share the window of the pulls instead.
    """

    def __init__(
        self,
        source: RangedUploadSource,
        limiter: BandwidthLimiter,
        rtt_seconds: Callable[[StoreId], float] = lambda _: 0.0,
        *,
        has_readers: bool = False,
    ) -> None:
        self._find_queue = limiter.pull_queue if has_readers else limiter.ledbat_queue
        self._rtt_seconds = rtt_seconds
        self._source = source
        self._limiter = limiter

    async def store_of(self, member: str) -> StoreId | None:
        """Return the member's store ID, or None if another member has already claimed that ID."""
        return await self._source.store_of(member)

    @asynccontextmanager
    async def stream_upload(self, remote_upload: RemoteUpload, start: int) -> AsyncIterator[AsyncIterator[bytes]]:
        """Stream the upload from `start`. The stream ends when a limit starts or stops applying."""
        store = await self._source.store_of(remote_upload.member)
        if store is None or self._is_unlimited(store):
            async with (
                self._source.stream_upload(remote_upload, start) as chunks,
                aclosing(self._while_unlimited(chunks, store)) as unthrottled,
            ):
                yield unthrottled
        else:
            async with aclosing(self._slices(remote_upload, start, store)) as slices:
                yield slices

    def _is_unlimited(self, store: StoreId) -> bool:
        has_limit = self._limiter.max_slice_bytes(UPLOAD_PREFETCH_CONSUMER, store) != UNLIMITED
        return not has_limit and not self._ledbat_queue(store)

    def _ledbat_queue(self, store: StoreId) -> ledbat.LedbatQueue | None:
        return self._find_queue(UPLOAD_PREFETCH_CONSUMER, store, self._rtt_seconds(store))

    def _slice_bytes(self, store: StoreId) -> int:
        if queue := self._ledbat_queue(store):
            return min(MAX_SLICE_BYTES, queue.share_bytes(ledbat.SLICES_PER_WINDOW))
        return min(MAX_SLICE_BYTES, self._limiter.max_slice_bytes(UPLOAD_PREFETCH_CONSUMER, store))

    async def _while_unlimited(self, chunks: AsyncIterator[bytes], store: StoreId | None) -> AsyncGenerator[bytes]:
        async for chunk in chunks:
            yield chunk
            if store is not None and not self._is_unlimited(store):
                return

    async def _slices(self, remote_upload: RemoteUpload, start: int, store: StoreId) -> AsyncGenerator[bytes]:
        """Yield the upload's available bytes in order, one slice at a time.

        This starts once a full slice is available or the upload pauses. Bandwidth is acquired for only one slice at
        first, because the upload may have ended in the meantime. That does not apply to spare capacity, where the
        size is also queried while slices are in flight, so that the prefetch stays close behind the upload.
        """
        uses_ledbat = self._ledbat_queue(store) is not None
        first_bytes = ledbat.MIN_SLICE_BYTES if uses_ledbat else self._slice_bytes(store)
        stop = await self._source.upload_size(remote_upload, start + first_bytes)
        in_flight = deque[tuple[int, asyncio.Task[bytes]]]()
        max_concurrency = ledbat.SLICES_PER_WINDOW if uses_ledbat else MAX_CONCURRENT_SLICES
        concurrency = max_concurrency if uses_ledbat else 1
        try:
            while (in_flight or start < stop) and not self._is_unlimited(store):
                if len(in_flight) < concurrency and start < stop:
                    size_bytes = min(stop - start, self._slice_bytes(store))
                    coroutine = self._fetch_slice(remote_upload, start, start + size_bytes, store)
                    in_flight.append((size_bytes, asyncio.get_running_loop().create_task(coroutine)))
                    start += size_bytes
                    continue

                expected, task = in_flight[0]
                if uses_ledbat and start >= stop and not task.done():
                    with suppress(UploadEnded):  # The slices in flight are still useful.
                        stop = await self._source.upload_size(remote_upload, 1)
                    if start < stop:
                        continue

                if content := await task:
                    yield content
                in_flight.popleft()
                if len(content) < expected:
                    return
                concurrency = max_concurrency
        finally:
            for _, task in in_flight:
                task.cancel()
            await asyncio.gather(*(task for _, task in in_flight), return_exceptions=True)

    async def _fetch_slice(self, remote_upload: RemoteUpload, start: int, stop: int, store: StoreId) -> bytes:
        content = bytearray()
        async with (
            self._limiter.reserve(
                UPLOAD_PREFETCH_CONSUMER, store, stop - start, self._ledbat_queue(store)
            ) as on_response,
            self._source.stream_upload(remote_upload, start, stop) as chunks,
        ):
            on_response()
            async for chunk in chunks:
                content += chunk
                if len(content) > stop - start:
                    raise PeerProtocolError(
                        f"member {remote_upload.member} sent more bytes of the upload than were requested"
                    )
        return bytes(content)
