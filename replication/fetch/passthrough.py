"""Streams a blob from another node to a single client without storing it.

A gateway does this while the node's disk is full, or while its store or its replicator does not work.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import AsyncExitStack, aclosing, nullcontext
from dataclasses import dataclass, field
from functools import partial

from consensus.model.names import StoreId
from consensus.system import clock
from consensus.system.timeouts import timeout_in_steps
from consensus.system.turns import may_take_more
from replication.fetch.outcomes import TransferObserver, TransferRecord, failure_outcome
from replication.fetch.queue import BlobQueue, Place, WhileWaiting
from replication.fetch.scheduler import MAX_BACKOFF_SECONDS, STALL_RATE, STALL_SECONDS
from replication.fetch.sources import (
    BlobLost,
    BlobRequest,
    BlobSource,
    Deliveries,
    SourceBlocklist,
    SourcesUnreachable,
    TooManyTransfers,
    TransferCorrupt,
    TransferError,
    require_size,
)
from replication.fetch.verify import PartDigests, Verifier
from replication.peers.directory import PeerBlobNotFound, PeerBusy, PeerError, PeerProtocolError, PeerUnreachable
from replication.stores import StoreFull

AcquireBandwidth = Callable[[StoreId, int], Awaitable[None]]
MAX_PASSTHROUGHS = 32  # Per project and process. Each holds up to three parts in memory.
MAX_SMALL_PASSTHROUGHS = 64  # In addition, for blobs that are too small to have parts.
MAX_WAITING = 6144  # Pulls that wait for one of those streams to end. One project can have two thirds of them.
MAX_ROUNDS = 4  # Passes over the sources. One without progress is the last, unless a source is busy.

log = logging.getLogger(__name__)


async def _unlimited(_store: StoreId, _count: int) -> None:
    pass


class _StallBudget:
    """The remaining time to wait for one source.

    The budget starts at STALL_SECONDS and gains one second for every STALL_RATE bytes received, as in
    `replication.fetch.scheduler`. It is spent only while waiting for the source, not while the client is slow to read.
    """

    def __init__(self) -> None:
        self._seconds = STALL_SECONDS
        self.has_run_out = False

    async def wait[T](self, awaitable: Awaitable[T]) -> T:
        """Await `awaitable` within the remaining budget, and return its result.

        Raises:
            PeerUnreachable: the budget ran out.
        """
        started_at = clock.monotonic()
        try:
            async with timeout_in_steps(self._seconds):
                return await awaitable
        except TimeoutError as error:
            self.has_run_out = True
            raise PeerUnreachable("the source stopped sending data") from error
        finally:
            self._seconds = max(0.0, self._seconds - (clock.monotonic() - started_at))

    def on_bytes(self, count: int) -> None:
        """Extend the budget for `count` received bytes."""
        self._seconds = min(self._seconds + count / STALL_RATE, STALL_SECONDS)


@dataclass(slots=True)
class PartStream:
    """An ordered stream of a blob's verified parts, from `offset` to `stop` (exclusive).

    Both offsets must be part boundaries. Each part comes from a single source. `bad_sources` collects the stores that
    sent a corrupt part. `acquire` waits until the bandwidth limits allow the given number of bytes from a store.
    """

    source: BlobSource
    request: BlobRequest
    digests: PartDigests
    offset: int
    stop: int
    received_bytes: int = 0  # Includes bytes that failed verification.
    bad_sources: set[StoreId] = field(default_factory=set)
    acquire: AcquireBandwidth = _unlimited
    deliveries: Deliveries = field(default_factory=Deliveries)
    _has_busy_source: bool = False  # In the current pass.
    _not_found: set[StoreId] = field(default_factory=set)
    _last_error: str = "no other store is known to have the blob"

    async def parts(self) -> AsyncGenerator[bytes]:
        """Yield the verified parts in order. Iterate over the generator once, and then close it.

        Raises:
            SourcesUnreachable: no source could deliver the remaining parts.
            BlobLost: every source reported that it does not have the blob.
            TransferCorrupt: every source that has the blob sent corrupt data.
        """
        for _ in range(MAX_ROUNDS):
            before = self.offset
            self._has_busy_source = False
            for store in sorted(self.request.sources, key=self.source.rtt_seconds):
                async with aclosing(self._parts_from(store)) as parts:
                    async for part in parts:
                        yield part
                if self.offset == self.stop:
                    return
            if self._has_busy_source:
                await asyncio.sleep(MAX_BACKOFF_SECONDS)
            elif self.offset == before:
                break

        digest = self.request.digest
        if self.bad_sources and self.bad_sources | self._not_found == {*self.request.sources}:
            raise TransferCorrupt("every store that has the blob sent corrupt data", digest)
        if self._not_found.issuperset(self.request.sources) and self.request.sources:
            raise BlobLost("the blob is missing from every store that should have it", digest)
        raise SourcesUnreachable(self._last_error, digest)

    async def _parts_from(self, store: StoreId) -> AsyncGenerator[bytes]:
        if store in self._not_found | self.bad_sources or self.offset == self.stop:
            return

        verifier = Verifier(self.digests, self.offset)
        buffer = bytearray()
        budget = _StallBudget()
        started_at = clock.monotonic()
        try:
            async with AsyncExitStack() as stack:
                opening = self.source.stream_blob(
                    store, self.request.digest, self.offset, self.stop, self.request.reason
                )
                stream = await budget.wait(stack.enter_async_context(opening))
                require_size(stream, self.request.size_bytes)
                chunks = aiter(stream.chunks)
                while (chunk := await budget.wait(anext(chunks, None))) is not None:
                    if verifier.position + len(chunk) > self.stop:
                        raise PeerProtocolError("the source sent more bytes than were requested")
                    budget.on_bytes(len(chunk))
                    self.deliveries.record(store, self.request.digest, clock.monotonic())
                    self.received_bytes += len(chunk)
                    await self.acquire(store, len(chunk))

                    buffer += chunk
                    is_valid = verifier.add(chunk)
                    part = bytes(memoryview(buffer)[: verifier.verified_end - self.offset])
                    if part:
                        del buffer[: len(part)]
                        self.offset = verifier.verified_end
                        yield part
                    if not is_valid:
                        self.bad_sources.add(store)
                        raise PeerProtocolError("the source sent corrupt data")
        except PeerBlobNotFound:
            self._not_found.add(store)
        except PeerError as error:
            self._last_error = str(error)
            is_late = budget.has_run_out and self.deliveries.is_busy(store, self.request.digest, since=started_at)
            self._has_busy_source |= is_late or isinstance(error, PeerBusy)


class Passthrough:
    """A BlobReader for the range from `start` to `stop` that must be read once, sequentially.

    It downloads every part that overlaps the range, and returns only verified bytes.
    """

    def __init__(
        self,
        request: BlobRequest,
        part_stream: PartStream,
        start: int,
        stop: int,
        *,
        on_close: Callable[[Passthrough], None],
    ) -> None:
        """Create the reader. `on_close` is called once, and must arrange for `release` to be awaited."""
        self.request = request
        self.part_stream = part_stream
        self.failure: TransferError | None = None
        self._stop = stop
        self._position = start  # The blob offset at which the buffer starts.
        self._parts = part_stream.parts()
        self._buffer = bytearray()
        self._on_close = on_close
        self._is_open = True

    @property
    def size_bytes(self) -> int:
        """The size of the whole blob."""
        return self.request.size_bytes

    async def wait_ready(self) -> None:
        """Wait until bytes are available to read.

        Raises:
            TransferError: the next part could not be fetched.
        """
        try:
            while not self._buffer and self._position < self._stop:
                await self._buffer_next_part()
        except TransferError as error:
            self.failure = error
            raise

    async def read(self, offset: int, length: int) -> bytes:
        """Read up to `length` bytes. `offset` must be where the previous read ended.

        Raises:
            TransferError: the next part could not be fetched.
        """
        if offset != self._position:
            raise ValueError(f"pass-through reads must be sequential: expected offset {self._position}, got {offset}")
        await self.wait_ready()
        piece = bytes(memoryview(self._buffer)[:length])
        del self._buffer[: len(piece)]
        self._position += len(piece)
        return piece

    def close(self) -> None:
        """Close the reader. This is idempotent."""
        if self._is_open:
            self._is_open = False
            self._on_close(self)

    async def release(self) -> None:
        """Close the connection to the source."""
        await self._parts.aclose()

    async def _buffer_next_part(self) -> None:
        part = await anext(self._parts)
        part_start = self.part_stream.offset - len(part)
        start = max(self._position - part_start, 0)
        stop = max(self._stop - part_start, 0)
        self._buffer += memoryview(part)[start:stop]


class PassthroughManager:
    """Opens and limits the pass-through streams of one process."""

    def __init__(
        self, source: BlobSource, *, observe: TransferObserver, acquire: AcquireBandwidth = _unlimited
    ) -> None:
        """Create the manager. `observe` is called for each finished stream; `acquire` waits for bandwidth."""
        self._source = source
        self._acquire = acquire
        self._observe = observe
        self._blocklist = SourceBlocklist()
        self._deliveries = Deliveries()
        large_slots = MAX_PASSTHROUGHS * 3 // 2  # One project can have two thirds of the slots.
        self._queue = BlobQueue(large_slots + MAX_SMALL_PASSTHROUGHS * 3 // 2, large_slots)
        self._closing: set[asyncio.Task[None]] = set()

    async def open(
        self, request: BlobRequest, start: int, stop: int, while_waiting: WhileWaiting = nullcontext
    ) -> Passthrough:
        """Return a reader for the bytes from `start` to `stop` (exclusive), once the first bytes are available.

        If too many streams are open, the call waits for its turn in a block of `while_waiting`.

        Raises:
            TransferError: the blob could not be fetched, or too many pulls are waiting.
            StoreFull: the blob has no part digests, so nothing can be verified until all of it has been stored.
        """
        digests = request.part_digests
        if digests is None:
            raise StoreFull("no space to store the blob, and it cannot be streamed because it has no part digests")
        request = self._blocklist.without_blocked(request, clock.monotonic())
        waiting = self._queue.total_waiting
        if not may_take_more(self._queue.waiting(request.project), waiting, MAX_WAITING):
            raise TooManyTransfers(f"{waiting} requests are already waiting for blobs", request.digest)
        place = await self._queue.acquire(request.project, request.size_bytes, while_waiting)

        parts_end = digests.stop(stop - 1) if start < stop else digests.start(start)
        part_stream = PartStream(
            self._source,
            request,
            digests,
            digests.start(start),
            parts_end,
            acquire=self._acquire,
            deliveries=self._deliveries,
        )
        on_close = partial(self._on_close, place, clock.monotonic())
        passthrough = Passthrough(request, part_stream, start, stop, on_close=on_close)

        try:
            await passthrough.wait_ready()
        except BaseException:
            passthrough.close()
            raise
        return passthrough

    async def close(self) -> None:
        """Wait until the closed streams have released their source connections."""
        await asyncio.gather(*self._closing, return_exceptions=True)

    def _on_close(self, place: Place, started_at: float, passthrough: Passthrough) -> None:
        self._queue.leave(place)
        task = asyncio.get_running_loop().create_task(passthrough.release())
        self._closing.add(task)
        task.add_done_callback(self._closing.discard)

        failure = passthrough.failure
        digest = passthrough.request.digest
        now = clock.monotonic()
        if failure:
            fields = {"digest": str(digest), "reason": str(failure), "stores": sorted(passthrough.request.sources)}
            log.warning("passthrough_failed", extra=fields)
        if bad_sources := passthrough.part_stream.bad_sources:
            log.warning("peer_digest_mismatch", extra={"digest": str(digest), "stores": sorted(bad_sources)})
            self._blocklist.block(digest, bad_sources, now)

        outcome = failure_outcome(failure) if failure else "passthrough"
        self._observe(TransferRecord(outcome, now - started_at, passthrough.part_stream.received_bytes, {}))
