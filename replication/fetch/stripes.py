"""Fetches a small range over many connections at once, so that TCP slow start takes few round trips.

An idle connection may send only ten segments, about 14 kB, in its first round trip, and twice as much in each further
one (RFC 5681, section 4.1, and RFC 6928). One connection therefore needs seven round trips for 1 MB. The initial
windows of several connections add up, and 28 of them need two. A *stripe* is the part of the range that one connection
carries. Each stripe is an ordinary range request, so the source needs no support for this (decision 51).
"""

import asyncio
import math
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager

from consensus.model.names import StoreId
from consensus.system.tasks import cancel_all
from replication.fetch.sources import BlobRequest, BlobSource, require_size
from replication.peers.directory import PeerProtocolError, PeerUnreachable
from replication.peers.messages import RangeResponse

MIN_STRIPE_BYTES = 12 * 1024  # Fits in the initial window, together with the HTTP headers.
MAX_STRIPES = 32
MAX_BLOB_BYTES = 4 * 1024 * 1024  # A larger blob is spread over several connections by its spans.
MAX_TOTAL_BYTES = 8 * 1024 * 1024  # Limits the memory for stripes that arrive out of order.


def stripe_size(total_bytes: int, max_stripes: int) -> int:
    """Return the stripe size at which blobs of `total_bytes` share `max_stripes` connections, or 0 for none."""
    if max_stripes < 2 or total_bytes > MAX_TOTAL_BYTES:
        return 0
    return max(MIN_STRIPE_BYTES, math.ceil(total_bytes / max_stripes))


@asynccontextmanager
async def stream_stripes(
    source: BlobSource, store: StoreId, blob: BlobRequest, span: range, stripe_bytes: int
) -> AsyncIterator[RangeResponse]:
    """Request a range in equal stripes of at most `stripe_bytes`, and cancel the unfinished ones when the block ends.

    The bytes are yielded in order. If a stripe fails, PeerError is raised after all bytes before the failure.
    """
    changed = asyncio.Event()

    async def receive(stripe: range, chunks: list[bytes]) -> None:
        missing_bytes = len(stripe)
        try:
            async with source.stream_blob(store, blob.digest, stripe.start, stripe.stop, blob.reason) as stream:
                require_size(stream, blob.size_bytes)
                async for chunk in stream.chunks:
                    missing_bytes -= len(chunk)
                    if missing_bytes < 0:
                        raise PeerProtocolError("the source sent more bytes than were requested")
                    chunks.append(chunk)
                    changed.set()
            if missing_bytes:
                raise PeerUnreachable("the source ended the response early")
        finally:
            changed.set()

    step = math.ceil(len(span) / math.ceil(len(span) / stripe_bytes))
    stripes = {}
    for offset in range(0, len(span), step):
        chunks: list[bytes] = []
        stripes[asyncio.create_task(receive(span[offset : offset + step], chunks))] = chunks
    try:
        yield RangeResponse(blob.size_bytes, _in_order(stripes, changed))
    finally:
        await cancel_all(stripes)


async def _in_order(stripes: Mapping[asyncio.Task[None], list[bytes]], changed: asyncio.Event) -> AsyncIterator[bytes]:
    """Yield all contiguous bytes that have arrived as one chunk, because each chunk costs a write in a thread."""
    ready: list[bytes] = []
    for task, chunks in stripes.items():
        while True:
            ready += chunks
            chunks.clear()
            if task.done() and not task.exception():
                break

            if ready:
                yield b"".join(ready)
                ready.clear()
            elif task.done():
                task.result()
            else:
                changed.clear()
                await changed.wait()

    if ready:
        yield b"".join(ready)
