"""Fetches small background copies in batches, so that a backlog is not limited by one round trip for each blob.

A batch is one request for several whole blobs from one store. It counts against the limits like one slice of a
transfer, so it gets smaller on a congested link. A blob that a batch has not stored, for whatever reason, gets an
ordinary transfer, which tries the other sources, blames a corrupt one and reports the error. A reader never waits for
a batch: it starts a transfer of its own.
"""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Protocol

from consensus.model.names import Digest, StoreId
from consensus.system import clock
from consensus.system.tasks import TaskSet, run_all
from consensus.system.timeouts import timeout_in_steps
from replication.fetch.ratelimit import BandwidthLimiter
from replication.fetch.sources import BlobRequest, BlobSource, Priority
from replication.peers.directory import PeerError
from replication.peers.messages import MAX_BATCH_BLOBS, MAX_BATCHED_BLOB_BYTES, BatchedBlob, split_batch
from replication.stores import DownloadStore, StoreError
from replication.timing import STALL_SECONDS

MAX_BATCHES = 32  # Further blobs wait in their work source. Each batch holds up to MAX_BATCHED_BLOB_BYTES in memory.
MAX_BATCHES_BESIDE_READERS = 2  # While clients wait for other blobs, which need the link and the CPU.

StoredObserver = Callable[[BlobRequest, StoreId, float | None], None]


class BatchSource(BlobSource, Protocol):
    """A client that reads several blobs from another store with one request."""

    def stream_batch(self, store: StoreId, blobs: Sequence[BatchedBlob]) -> AsyncIterator[bytes]:
        """Stream the unverified body that `split_batch` divides. Raises PeerError."""


@dataclass(eq=False, slots=True)
class _Batch:
    store: StoreId
    priority: Priority
    requests: dict[Digest, BlobRequest] = field(default_factory=dict)  # Those that are not stored yet.
    size_bytes: int = 0


class BatchFetcher:
    """The batches of one fetcher. Without a `source`, it accepts no blobs.

    `on_stored` gets each blob that is now present, with the batch's store and the seconds that the fetch took, or None
    if the blob was there already. `on_done` is called after each batch. The owner must take the blobs that were not
    stored from `failed`. A blob is stored only if `is_wanted` returns True when it has arrived.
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
        self._tasks = TaskSet()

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
        if request.size_bytes > min(self._limiter.max_slice_bytes(batch, store), MAX_BATCHED_BLOB_BYTES):
            return False

        max_bytes = min(self._limiter.request_bytes(batch, store, len(self._tasks) + 1), MAX_BATCHED_BLOB_BYTES)
        is_too_large = batch.size_bytes + request.size_bytes > max_bytes
        if batch.requests and (is_too_large or len(batch.requests) == MAX_BATCH_BLOBS):
            self._send(batch)
            batch = _Batch(store, request.priority)

        batch.requests[request.digest] = request
        batch.size_bytes += request.size_bytes
        self._unsent[key] = batch
        self.digests.add(request.digest)
        return True

    def send_all(self) -> None:
        """Start the batches that are not full yet, unless they would have to wait anyway."""
        while self._unsent and not self.is_full:
            self._send(next(iter(self._unsent.values())))

    async def close(self) -> None:
        """Cancel all batches."""
        self._source = None
        self._unsent.clear()
        await self._tasks.cancel()

    def _send(self, batch: _Batch) -> None:
        assert self._source
        del self._unsent[batch.store, batch.priority]
        self._tasks.start(self._run(self._source, batch)).add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        if self._source:  # Otherwise the fetcher is stopping.
            self._on_done()

    async def _run(self, source: BatchSource, batch: _Batch) -> None:
        started_at = clock.monotonic()

        def finish(digest: Digest, seconds: float | None) -> None:
            self.digests.discard(digest)
            self._on_stored(batch.requests.pop(digest), batch.store, seconds)

        async def store(digest: Digest, content: bytes) -> None:
            with suppress(StoreError):
                await self._downloads.store_whole(digest, content, self._is_wanted)
                finish(digest, clock.monotonic() - started_at)

        try:
            with suppress(StoreError):
                sizes = {digest: request.size_bytes for digest, request in batch.requests.items()}
                for digest in sizes.keys() - await self._downloads.find_missing(sizes):
                    finish(digest, None)
                contents = await self._receive(source, batch) if batch.requests else {}
                await run_all(map(store, contents, contents.values(), strict=True))
        finally:
            self.digests.difference_update(batch.requests)
            self.failed.extend(batch.requests.values())

    async def _receive(self, source: BatchSource, batch: _Batch) -> dict[Digest, bytes]:
        """Return the contents that have arrived, even if the request has failed afterwards."""
        blobs = [
            BatchedBlob.of(digest, request.size_bytes, request.reason) for digest, request in batch.requests.items()
        ]
        body = bytearray()
        with suppress(PeerError, TimeoutError):
            async with (
                self._limiter.reserve(batch, batch.store, sum(blob.size_bytes for blob in blobs)),
                timeout_in_steps(STALL_SECONDS),
            ):
                async for chunk in source.stream_batch(batch.store, blobs):
                    body += chunk
        return split_batch(blobs, body)
