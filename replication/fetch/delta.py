"""The step of a background transfer that copies unchanged bytes from a base, which is a similar blob in this store.

The nearest source sends the blob's chunk list (`replication.fetch.chunks`), while this node lists the chunks of the
base. The transfer waits for the result, unless a reader or a push needs the blob or the wait has become too long. It
then starts, and the matches serve the ranges that it has not requested yet. A link that is faster than the chunking
therefore wins.

One request fetches all the gaps in a slice of the blob, so there are no more requests than without a base. Nothing is
stored. After any error the transfer continues without the base, and no source is blamed.
"""

import asyncio
import logging
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, aclosing, asynccontextmanager, closing, suppress
from dataclasses import dataclass, field
from itertools import takewhile
from typing import Protocol

from consensus.model.names import Digest, StoreId
from consensus.system import clock
from consensus.system.tasks import in_background, run_all
from replication.fetch import chunks
from replication.fetch.chunks import Chunker, Match, Matches
from replication.fetch.outcomes import BytesBySource
from replication.fetch.ratelimit import BandwidthConsumer, BandwidthLimiter
from replication.fetch.sources import BlobRequest, Priority
from replication.peers.directory import PeerError, PeerProtocolError
from replication.peers.messages import MAX_LISTED_RANGES, RangeResponse, TransferCause, TransferReason
from replication.stores import BlobNotFound, BlobReader, BlobStore, StoreError, StoreFailed
from replication.timing import RESPONSE_SECONDS

MIN_BLOB_BYTES = 4 * 1024 * 1024 + 1  # A smaller blob arrives in about the time that its chunk list would take.
MAX_BLOB_BYTES = 256 * 1024**3  # This bounds the memory for chunk lists.
MAX_UNSAMPLED_BYTES = 128 * 1024 * 1024  # Up to this size, the whole list costs less than a sample's round trip.
SAMPLE_CHUNKS = 16  # In each range of a sample.
MIN_SHARED_FRACTION = 0.05  # Of the sample and of the blob.
MAX_WAIT_SECONDS = 60.0
BASE_READ_BYTES = 1024 * 1024
MAX_FAILED_BLOBS = 1024

_GZIP_MAGIC = b"\x1f\x8b"
_ESTARGZ_MAGIC = b"STARGZ"
_ESTARGZ_FOOTER_BYTES = 51


log = logging.getLogger(__name__)


class DeltaFailed(Exception):
    """A range could not be assembled from the base and a source. Request it again without the base."""


class DeltaSource(Protocol):
    """A client that reads chunk lists and scattered ranges from other stores. Its calls raise PeerError."""

    async def chunk_list(
        self, store: StoreId, digest: Digest, ranges: Sequence[range], average_bytes: int, max_bytes: int
    ) -> bytes:
        """Return the records of the chunks in these ranges of the blob, which take at most `max_bytes`."""

    def stream_ranges(
        self, store: StoreId, digest: Digest, ranges: Sequence[range], reason: TransferReason
    ) -> AbstractAsyncContextManager[Callable[[range], AsyncIterator[bytes]]]:
        """Request ranges of the blob at once, and yield a function that streams each of them, in their order."""


@dataclass(frozen=True, slots=True)
class DeltaContext:
    """The services and the state that the transfers of a node share.

    `find_bases` returns candidates, the best first, and raises StoreError. `choose_source` returns the store that
    should send the chunk list, or None if the blob is cheap to fetch whole.
    """

    source: DeltaSource
    blobs: BlobStore
    limiter: BandwidthLimiter
    find_bases: Callable[[BlobRequest], Awaitable[Sequence[Digest]]]
    choose_source: Callable[[Sequence[StoreId]], StoreId | None]
    chunker: Chunker = field(default_factory=Chunker)
    failed: deque[Digest] = field(default_factory=lambda: deque(maxlen=MAX_FAILED_BLOBS))


class Delta:
    """The use of a base by one transfer. `matches` is empty until they are known, and after an error."""

    def __init__(self, request: BlobRequest, context: DeltaContext | None, by_source: BytesBySource) -> None:
        self.matches = Matches()
        self.was_used = False
        self._request = request
        self._by_source = by_source
        self._average_bytes = chunks.average_chunk_bytes(request.size_bytes)
        self._wait_until = 0.0
        self._store: StoreId | None = None
        self._base: Digest
        if context and _is_eligible(request) and request.digest not in context.failed:
            self._context = context
            self._store = context.choose_source(request.sources)

    @property
    def is_worth_waiting_for(self) -> bool:
        """Whether a transfer without readers should send no requests yet."""
        return clock.monotonic() < self._wait_until

    @asynccontextmanager
    async def searching(self, consumer: BandwidthConsumer, on_done: Callable[[], None]) -> AsyncIterator[None]:
        """Search for matches during the block, and call `on_done` when the search ends."""
        if self._store is None:
            yield
            return

        self._wait_until = clock.monotonic() + MAX_WAIT_SECONDS
        async with in_background(self._search(self._store, consumer, on_done)):
            yield

    def give_up(self, reason: str) -> None:
        """Stop using the base, also in later transfers of the blob."""
        if self.matches.total_bytes:
            self.matches = Matches()
            self._context.failed.append(self._request.digest)
            self._log_failure(reason)

    def discard(self) -> None:
        """Record that the whole blob does not match its digest, so that nothing was gained."""
        self.give_up("the blob does not match its digest")
        self._store = None

    def count_reuse(self, unsent_bytes: int) -> None:
        """Count the bytes that the download has gained beyond those that its sources have sent."""
        if self._store and self.was_used:
            self._by_source.count_reuse(self._store, reused_bytes=max(0, unsent_bytes))

    @asynccontextmanager
    async def open(self, store: StoreId, span: range, matches: Matches) -> AsyncIterator[RangeResponse]:
        """Stream a range of the blob, of which `store` sends only the gaps. Raises DeltaFailed."""
        request = self._request
        gaps = list(matches.gaps(span.start, span.stop))
        self.was_used = True
        try:
            async with AsyncExitStack() as stack:
                read_gap = None
                if gaps:
                    response = self._context.source.stream_ranges(store, request.digest, gaps, request.reason)
                    read_gap = await stack.enter_async_context(response)
                parts: list[range | Match] = [*gaps, *matches.within(span.start, span.stop)]
                parts.sort(key=lambda part: part.start)
                content = await stack.enter_async_context(aclosing(self._assemble(parts, read_gap)))
                yield RangeResponse(request.size_bytes, content)
        except (PeerError, StoreError) as error:
            self.give_up(str(error))
            raise DeltaFailed from error

    async def _assemble(
        self, parts: Sequence[range | Match], read_gap: Callable[[range], AsyncIterator[bytes]] | None
    ) -> AsyncGenerator[bytes]:
        with closing(await _in_time(self._context.blobs.open(self._base))) as reader:
            base = _BaseReader(reader, [part for part in parts if isinstance(part, Match)])
            for part in parts:
                if isinstance(part, Match):
                    content = base.read_next()
                else:
                    assert read_gap
                    content = read_gap(part)
                async for block in content:
                    yield block

    async def _search(self, store: StoreId, consumer: BandwidthConsumer, on_done: Callable[[], None]) -> None:
        try:
            if reader := await self._open_base():
                with closing(reader):
                    if not await _is_plain_gzip(reader):
                        self.matches = await self._compare(reader, store, consumer)
        except (PeerError, StoreError) as error:
            self._log_failure(str(error))
        finally:
            self._wait_until = 0.0
            on_done()

    async def _open_base(self) -> BlobReader | None:
        for base in await self._context.find_bases(self._request):
            self._base = base
            with suppress(BlobNotFound):
                return await self._context.blobs.open(base)
        return None

    async def _compare(self, base: BlobReader, store: StoreId, consumer: BandwidthConsumer) -> Matches:
        """Return the matches, or none if a sample or the blob has too few."""
        whole = [range(self._request.size_bytes)]
        ranges = whole if self._request.size_bytes <= MAX_UNSAMPLED_BYTES else self._sample()
        base_list, chunk_list = await run_all([self._list_base(base), self._list_blob(store, consumer, ranges)])
        matches = await self._context.chunker.match(chunk_list, base_list)
        if matches.total_bytes < MIN_SHARED_FRACTION * sum(map(len, ranges)):
            return Matches()
        if ranges == whole:
            return matches
        return await self._context.chunker.match(await self._list_blob(store, consumer, whole), base_list)

    def _sample(self) -> list[range]:
        """Return ranges that are spread over the blob, because the changes may all be in one place."""
        step = self._request.size_bytes // MAX_LISTED_RANGES
        length = min(step, SAMPLE_CHUNKS * self._average_bytes)
        return [range(number * step, number * step + length) for number in range(MAX_LISTED_RANGES)]

    async def _list_base(self, base: BlobReader) -> bytes:
        listing = self._context.chunker.list_chunks(base, range(base.size_bytes), self._average_bytes)
        return b"".join([records async for records in listing])

    async def _list_blob(self, store: StoreId, consumer: BandwidthConsumer, ranges: Sequence[range]) -> bytes:
        max_bytes = chunks.max_list_bytes(ranges, self._average_bytes)
        await self._context.limiter.acquire(consumer, store, max_bytes)
        source = self._context.source
        chunk_list = await source.chunk_list(store, self._request.digest, ranges, self._average_bytes, max_bytes)
        self._by_source.count_reuse(store, chunk_list_bytes=len(chunk_list))

        is_whole_records = len(chunk_list) % chunks.RECORD.size == 0
        if not is_whole_records or chunks.listed_bytes(chunk_list) != sum(map(len, ranges)):
            raise PeerProtocolError("the chunk list does not cover the requested ranges")
        return chunk_list

    def _log_failure(self, reason: str) -> None:
        log.info("delta_abandoned", extra={"digest": str(self._request.digest), "reason": reason})


class _BaseReader:
    """Reads matches from a base. Neighbours share one read, because each read from a bucket takes a round trip."""

    def __init__(self, reader: BlobReader, matches: Sequence[Match]) -> None:
        self._reader = reader
        self._unread = deque(matches)
        self._block_start = 0
        self._block = b""

    async def read_next(self) -> AsyncIterator[bytes]:
        match = self._unread.popleft()
        offset = match.base_start
        while offset < match.base_stop:
            if not 0 <= offset - self._block_start < len(self._block):
                await self._load(offset, match.base_stop)
            content = self._block[offset - self._block_start : match.base_stop - self._block_start]
            offset += len(content)
            yield content

    async def _load(self, offset: int, stop: int) -> None:
        """Read a range, and also the next matches as long as they lie in the same block."""
        max_stop = offset + BASE_READ_BYTES
        for match in takewhile(lambda match: offset <= match.base_start < max_stop, self._unread):
            stop = max(stop, match.base_stop)
        self._block = await _in_time(self._reader.read(offset, min(stop, max_stop) - offset))
        self._block_start = offset
        if not self._block:
            raise StoreFailed("the base has become shorter")


async def _in_time[T](reading: Awaitable[T]) -> T:
    try:
        async with asyncio.timeout(RESPONSE_SECONDS):
            return await reading
    except TimeoutError:
        raise StoreFailed(f"the base could not be read within {RESPONSE_SECONDS:.0f} s") from None


def _is_eligible(request: BlobRequest) -> bool:
    is_background = request.priority >= Priority.POLICY or request.reason.cause is TransferCause.WARMING
    return is_background and MIN_BLOB_BYTES <= request.size_bytes <= MAX_BLOB_BYTES


async def _is_plain_gzip(reader: BlobReader) -> bool:
    """Return whether a blob is gzip and not eStargz. One change in such a stream changes all the bytes after it."""
    if await reader.read(0, len(_GZIP_MAGIC)) != _GZIP_MAGIC:
        return False
    footer = await reader.read(max(0, reader.size_bytes - _ESTARGZ_FOOTER_BYTES), _ESTARGZ_FOOTER_BYTES)
    return _ESTARGZ_MAGIC not in footer
