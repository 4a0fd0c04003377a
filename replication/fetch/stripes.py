"""Fetches a small range over many connections at once, so that TCP slow start takes few round trips.

An idle connection may send only ten segments, about 14 kB, in its first round trip, and twice as much in each further
one (RFC 5681, section 4.1, and RFC 6928). One connection therefore needs seven round trips for 1 MB. The initial
windows of several connections add up, and 28 of them need two. A *stripe* is the part of the range that one connection
carries. Each stripe is an ordinary range request, so the source needs no support for this (decision 51).
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

from consensus.model.names import StoreId
from consensus.system.tasks import cancel_all
from replication.fetch.sources import BlobRequest, BlobSource, require_size
from replication.peers.directory import PeerProtocolError, PeerUnreachable

MIN_STRIPE_BYTES = 12 * 1024  # Fits in the initial window, together with the HTTP headers.
MAX_STRIPES = 32
MAX_BLOB_BYTES = 4 * 1024 * 1024  # A larger blob is spread over several connections by its spans.
MAX_TOTAL_BYTES = 8 * 1024 * 1024  # Limits the memory for stripes that arrive out of order.


def stripe_size(total_bytes: int, max_stripes: int) -> int:
    """Return the stripe size in bytes at which blobs of `total_bytes` in all share `max_stripes` connections.

    The result is 0 if the blobs should not be striped.
    """
    if max_stripes < 2 or total_bytes > MAX_TOTAL_BYTES:
        return 0
    return max(MIN_STRIPE_BYTES, math.ceil(total_bytes / max_stripes))


@dataclass(slots=True)
class _Stripe:
    start: int
    stop: int
    chunks: list[bytes] = field(default_factory=list)  # Received, but not yet passed on.


class StripedRange:
    """The bytes from `start` to `stop` (exclusive) of a blob, in equal stripes of at most `stripe_bytes`."""

    def __init__(self, blob: BlobRequest, start: int, stop: int, stripe_bytes: int) -> None:
        self.size_bytes = blob.size_bytes
        self.chunks = self._in_order()
        self._digest = blob.digest
        self._reason = blob.reason
        count = math.ceil((stop - start) / stripe_bytes)
        step = math.ceil((stop - start) / count)
        self._stripes = [_Stripe(offset, min(offset + step, stop)) for offset in range(start, stop, step)]
        self._tasks: list[asyncio.Task[None]] = []
        self._changed = asyncio.Event()

    @asynccontextmanager
    async def open(self, source: BlobSource, store: StoreId) -> AsyncIterator[StripedRange]:
        """Request all stripes from `store`, and cancel those that are unfinished when the block ends.

        `chunks` yields the bytes in order. If a stripe fails, it raises PeerError after all bytes before the failure.
        """
        self._tasks = [asyncio.create_task(self._receive(source, store, stripe)) for stripe in self._stripes]
        try:
            yield self
        finally:
            await cancel_all(self._tasks)

    async def _receive(self, source: BlobSource, store: StoreId, stripe: _Stripe) -> None:
        missing_bytes = stripe.stop - stripe.start
        try:
            async with source.stream_blob(store, self._digest, stripe.start, stripe.stop, self._reason) as stream:
                require_size(stream, self.size_bytes)
                async for chunk in stream.chunks:
                    missing_bytes -= len(chunk)
                    if missing_bytes < 0:
                        raise PeerProtocolError("the source sent more bytes than were requested")
                    stripe.chunks.append(chunk)
                    self._changed.set()
            if missing_bytes:
                raise PeerUnreachable("the source ended the response early")
        finally:
            self._changed.set()

    async def _in_order(self) -> AsyncIterator[bytes]:
        """Yield all contiguous bytes that have arrived as one chunk, because each chunk costs a write in a thread."""
        ready: list[bytes] = []
        for stripe, task in zip(self._stripes, self._tasks, strict=True):
            while True:
                ready += stripe.chunks
                stripe.chunks.clear()
                if task.done() and not task.exception():
                    break
                if ready:
                    yield b"".join(ready)
                    ready.clear()
                elif task.done():
                    task.result()
                else:
                    self._changed.clear()
                    await self._changed.wait()
        if ready:
            yield b"".join(ready)
