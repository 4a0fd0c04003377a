"""Fetches small background copies in batches, so that a backlog is not limited by one round trip for each blob.

A batch is one request for several whole blobs from one store. It counts against the bandwidth limits, or the LEDBAT
window, like one slice of a transfer. Each blob is verified and synced before it becomes visible.

Batches handle only the normal case. A blob that a batch has not stored, for whatever reason, gets an ordinary transfer,
which tries the other sources, blames a corrupt one and reports the error. A reader never waits for a batch: it starts
a transfer of its own.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from dataclasses import dataclass, field
from typing import Protocol

from consensus.model.names import Digest, StoreId
from consensus.system import clock
from consensus.system.tasks import run_all
from consensus.system.timeouts import timeout_in_steps
from replication.fetch.ratelimit import BandwidthLimiter
from replication.fetch.sources import BlobRequest, Priority
from replication.peers.directory import PeerError
from replication.peers.messages import MAX_BATCH_BLOBS, MAX_BATCHED_BLOB_BYTES, BatchedBlob
from replication.stores import DownloadBatch, DownloadStore, StoreError

MAX_BATCHES = 32  # Further blobs wait in their work source. Each batch holds up to MAX_BATCHED_BLOB_BYTES in memory.
MAX_BATCHES_BESIDE_READERS = 2  # While clients wait for other blobs, which need the link and the CPU.
MAX_COMMITS = 4  # At a time. This leaves threads for the transfers that have readers.
MAX_WINDOW_SHARE = 4  # A blob that is larger than this part of the LEDBAT window needs a transfer, which has slices.
RESPONSE_SECONDS = 10.0  # The time for a whole response.
PAUSE_SECONDS = 30.0  # How long a store gets no batches after one has failed.

StoredObserver = Callable[[BlobRequest, StoreId, float | None], None]


class BatchSource(Protocol):
    """A client that reads several blobs from another store with one request."""

    def stream_batch(
        self, store: StoreId, blobs: Sequence[BatchedBlob]
    ) -> AbstractAsyncContextManager[AsyncIterator[bytes | None]]:
        """Stream the unverified content of each blob in order, or None for a blob that the store did not send.

        Raises:
            PeerError: the request failed, or the store's member does not serve batches.
        """

    def rtt_seconds(self, store: StoreId) -> float:
        """Return the last measured round-trip time to the store, or infinity if it is unknown."""


@dataclass(eq=False, slots=True)
class _Batch:
    store: StoreId
    priority: Priority
    requests: list[BlobRequest] = field(default_factory=list)
    size_bytes: int = 0


class BatchFetcher:
    """The batches of one fetcher. Without a `source`, it accepts no blobs.

    `on_stored` gets each blob that is now present, with the batch's store and the seconds that the fetch took, or None
    if the blob was there already. `on_done` is called after each batch. The owner must take the blobs that were not
    stored from `failed`. A batch fails if `is_wanted` returns False for one of its blobs. `has_readers` returns whether
    clients are waiting for any blob.
    """

    def __init__(
        self,
        source: BatchSource | None,
        downloads: DownloadStore,
        limiter: BandwidthLimiter,
        *,
        is_wanted: Callable[[Digest], bool],
        has_readers: Callable[[], bool],
        on_stored: StoredObserver,
        on_done: Callable[[], None],
    ) -> None:
        self.digests: set[Digest] = set()  # The blobs of all batches.
        self.failed: deque[BlobRequest] = deque()
        self._source = source
        self._downloads = downloads
        self._limiter = limiter
        self._is_wanted = is_wanted
        self._has_readers = has_readers
        self._on_stored = on_stored
        self._on_done = on_done
        self._unsent: dict[tuple[StoreId, Priority], _Batch] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._commits = asyncio.Semaphore(MAX_COMMITS)
        self._paused_until: dict[StoreId, float] = {}

    @property
    def is_full(self) -> bool:
        """Whether no more blobs should be added until a batch has ended."""
        return len(self._tasks) >= (MAX_BATCHES_BESIDE_READERS if self._has_readers() else MAX_BATCHES)

    def try_add(self, request: BlobRequest) -> bool:
        """Add a small copy or repair to a batch for its nearest source, or return False. Call `send_all` afterwards."""
        if self._source is None or request.priority < Priority.POLICY or not request.sources:
            return False
        store = min(request.sources, key=self._source.rtt_seconds)
        key = (store, request.priority)
        batch = self._unsent.get(key) or _Batch(store, request.priority)
        batch_bytes, max_blob_bytes = self._size_limits(batch, self._source.rtt_seconds(store))
        if request.size_bytes > max_blob_bytes or clock.monotonic() < self._paused_until.get(store, 0.0):
            return False

        is_too_large = batch.size_bytes + request.size_bytes > batch_bytes
        if batch.requests and (is_too_large or len(batch.requests) == MAX_BATCH_BLOBS):
            self._send(batch)
            batch = _Batch(store, request.priority)
        batch.requests.append(request)
        batch.size_bytes += request.size_bytes
        self._unsent[key] = batch
        self.digests.add(request.digest)
        return True

    def send_all(self) -> None:
        """Start the batches that are not full yet, unless they would have to wait anyway."""
        while self._unsent and not self.is_full:
            oldest = next(iter(self._unsent))
            self._send(self._unsent[oldest])

    async def close(self) -> None:
        """Cancel all batches."""
        self._source = None
        self._unsent.clear()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _size_limits(self, batch: _Batch, rtt_seconds: float) -> tuple[int, int]:
        """Return the bytes at which the batch is full, and the size of the largest blob that may be sent alone."""
        if queue := self._limiter.ledbat_queue(batch, batch.store, rtt_seconds):
            return queue.window.slice_bytes, min(queue.window.size_bytes // MAX_WINDOW_SHARE, MAX_BATCHED_BLOB_BYTES)
        slice_bytes = min(self._limiter.max_slice_bytes(batch, batch.store), MAX_BATCHED_BLOB_BYTES)
        return slice_bytes, slice_bytes

    def _send(self, batch: _Batch) -> None:
        assert self._source
        del self._unsent[batch.store, batch.priority]
        task = asyncio.get_running_loop().create_task(self._run(self._source, batch))
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if self._source:  # Otherwise the fetcher is stopping.
            self._on_done()

    async def _run(self, source: BatchSource, batch: _Batch) -> None:
        started_at = clock.monotonic()
        remaining = {request.digest: request for request in batch.requests}

        def finish(digest: Digest, seconds: float | None) -> None:
            self.digests.discard(digest)
            self._on_stored(remaining.pop(digest), batch.store, seconds)

        async def commit(download: DownloadBatch, digest: Digest, content: bytes) -> None:
            with suppress(StoreError):
                async with self._commits:
                    await download.commit(digest, content)
                finish(digest, clock.monotonic() - started_at)

        try:
            with suppress(StoreError):
                sizes = {request.digest: request.size_bytes for request in batch.requests}
                async with self._downloads.open_batch(sizes) as download:
                    if not all(map(self._is_wanted, sizes)):  # A later purge stops its blob by deleting the file.
                        return
                    for digest in sizes.keys() - download.missing:
                        finish(digest, None)
                    contents = await self._receive(source, batch, list(remaining.values())) if remaining else {}
                    await run_all(commit(download, digest, content) for digest, content in contents.items())
        finally:
            self.digests.difference_update(remaining)
            self.failed.extend(remaining.values())

    async def _receive(self, source: BatchSource, batch: _Batch, requests: list[BlobRequest]) -> dict[Digest, bytes]:
        """Return the contents that have arrived, even if the request has failed afterwards."""
        blobs = [
            BatchedBlob(str(request.digest), request.size_bytes, request.project, request.reason)
            for request in requests
        ]
        size_bytes = sum(blob.size_bytes for blob in blobs)
        contents: dict[Digest, bytes] = {}
        queue = self._limiter.ledbat_queue(batch, batch.store, source.rtt_seconds(batch.store))
        async with self._limiter.reserve(batch, batch.store, size_bytes, queue) as on_response:
            if clock.monotonic() < self._paused_until.get(batch.store, 0.0):
                return contents
            try:
                async with timeout_in_steps(RESPONSE_SECONDS), source.stream_batch(batch.store, blobs) as stream:
                    on_response()
                    digests = (request.digest for request in requests)
                    async for content in stream:
                        digest = next(digests)
                        if content is not None:
                            contents[digest] = content
            except PeerError, TimeoutError:
                self._paused_until[batch.store] = clock.monotonic() + PAUSE_SECONDS
        return contents
