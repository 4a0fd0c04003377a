"""Streams a blob from another node to a single client without storing it.

A gateway does this while the node's disk is full, or while its store or its replicator does not work.
"""

import asyncio
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import AsyncExitStack, aclosing, nullcontext
from functools import partial

from consensus.model.names import StoreId
from consensus.model.parts import PART_BYTES
from consensus.system import clock
from consensus.system.tasks import TaskSet
from consensus.system.timeouts import timeout_in_steps
from consensus.system.turns import may_take_more
from replication.fetch.outcomes import TransferObserver, TransferRecord, failure_outcome
from replication.fetch.queue import BlobQueue, Place, WhileWaiting
from replication.fetch.scheduler import STALL_RATE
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
from replication.peers.directory import PeerBlobNotFound, PeerBusy, PeerError, PeerProtocolError
from replication.stores import BlobReader, StoreFull
from replication.timing import STALL_SECONDS, TICK_SECONDS

AcquireBandwidth = Callable[[StoreId, int], Awaitable[object]]
MAX_PASSTHROUGHS = 32  # Per project and process. Each holds up to three parts in memory.
MAX_SMALL_PASSTHROUGHS = 64  # In addition, for blobs that are too small to have parts.
MAX_WAITING = 6144  # Pulls that wait for one of those streams to end. One project can have two thirds of them.
MAX_ROUNDS = 4  # Passes over the sources. One without progress is the last, unless a source is busy.

log = logging.getLogger(__name__)


class Passthrough(BlobReader):
    """A reader of the verified bytes from `start` to `stop` of a blob. It raises TransferError.

    It downloads every part that overlaps the range, each from one source, and continues at the same part from the next
    source after a failure. `bad_sources` collects the stores that sent a corrupt part.
    """

    is_remote = True
    max_gap_bytes = PART_BYTES  # It would otherwise fetch a part again for each of its ranges.
    size_bytes = 0

    def __init__(self, manager: PassthroughManager, request: BlobRequest, digests: PartDigests, span: range) -> None:
        self.request = request
        self.size_bytes = request.size_bytes
        self.received_bytes = 0  # Includes bytes that failed verification.
        self.bad_sources: set[StoreId] = set()
        self.failure: TransferError | None = None
        self.on_close: Callable[[Passthrough], None] | None = None  # It must have `parts` closed.
        self.parts = self._parts()
        self._manager = manager
        self._digests = digests
        self._stop = span.stop
        self._position = span.start  # The blob offset at which the buffer starts.
        self._buffer = bytearray()
        self._verified_end = digests.start(span.start)
        self._parts_stop = digests.stop(span.stop - 1) if span else self._verified_end

    async def read(self, offset: int, length: int) -> bytes:
        """Read up to `length` bytes. `offset` must be where the previous read ended."""
        if offset != self._position:
            raise ValueError(f"pass-through reads must be sequential: expected offset {self._position}, got {offset}")
        try:
            while not self._buffer and offset < self._stop:
                part = await anext(self.parts)
                part_start = self._verified_end - len(part)
                self._buffer += memoryview(part)[max(offset - part_start, 0) : max(self._stop - part_start, 0)]
        except TransferError as error:
            self.failure = error
            raise

        piece = bytes(memoryview(self._buffer)[:length])
        del self._buffer[: len(piece)]
        self._position += len(piece)
        return piece

    def close(self) -> None:
        """Close the reader. This is idempotent."""
        if on_close := self.on_close:
            self.on_close = None
            on_close(self)

    async def _parts(self) -> AsyncGenerator[bytes]:
        digest = self.request.digest
        sources = set(self.request.sources)
        not_found: set[StoreId] = set()
        last_error = "no other store is known to have the blob"
        for _ in range(MAX_ROUNDS):
            verified_before = self._verified_end
            has_busy_source = False
            for store in sorted(self.request.sources, key=self._manager.source.rtt_seconds):
                started_at = clock.monotonic()
                try:
                    if store not in not_found | self.bad_sources:
                        async with aclosing(self._parts_from(store)) as parts:
                            async for part in parts:
                                yield part
                except PeerBlobNotFound:
                    not_found.add(store)
                except PeerError as error:
                    last_error = str(error)
                    has_busy_source |= isinstance(error, PeerBusy)
                except TimeoutError:
                    last_error = "the source stopped sending data"
                    has_busy_source |= self._manager.deliveries.is_busy(store, digest, since=started_at)
            if has_busy_source:
                await asyncio.sleep(TICK_SECONDS)
            elif self._verified_end == verified_before:
                break

        if self.bad_sources and self.bad_sources | not_found == sources:
            raise TransferCorrupt("every store that has the blob sent corrupt data", digest)
        if sources and not_found == sources:
            raise BlobLost("the blob is missing from every store that should have it", digest)
        raise SourcesUnreachable(last_error, digest)

    async def _parts_from(self, store: StoreId) -> AsyncGenerator[bytes]:
        """Yield the remaining parts from one store. Raises PeerError, and TimeoutError if the store stalls.

        The time for waiting starts at STALL_SECONDS, and gains one second for every STALL_RATE bytes. A slow client
        uses none of it.
        """
        request = self.request
        verifier = Verifier(self._digests, self._verified_end)
        buffer = bytearray()
        budget_seconds = STALL_SECONDS

        async def in_time[T](waiting: Awaitable[T]) -> T:
            nonlocal budget_seconds
            started_at = clock.monotonic()
            async with timeout_in_steps(budget_seconds):
                result = await waiting
            budget_seconds = max(0.0, budget_seconds - (clock.monotonic() - started_at))
            return result

        async with AsyncExitStack() as stack:
            source = self._manager.source
            opening = source.stream_blob(store, request.digest, self._verified_end, self._parts_stop, request.reason)
            stream = await in_time(stack.enter_async_context(opening))
            require_size(stream, request.size_bytes)
            while (chunk := await in_time(anext(stream.chunks, None))) is not None:
                if verifier.position + len(chunk) > self._parts_stop:
                    raise PeerProtocolError("the source sent more bytes than were requested")
                budget_seconds = min(budget_seconds + len(chunk) / STALL_RATE, STALL_SECONDS)
                self._manager.deliveries.record(store, request.digest, clock.monotonic())
                self.received_bytes += len(chunk)
                await self._manager.acquire(store, len(chunk))

                buffer += chunk
                is_valid = verifier.add(chunk)
                if part := bytes(memoryview(buffer)[: verifier.verified_end - self._verified_end]):
                    del buffer[: len(part)]
                    self._verified_end = verifier.verified_end
                    yield part
                if not is_valid:
                    self.bad_sources.add(store)
                    raise PeerProtocolError("the source sent corrupt data")


class PassthroughManager:
    """Opens and limits the pass-through streams of one process.

    `observe` is called for each finished stream. `acquire` waits until the bandwidth limits allow bytes from a store.
    """

    def __init__(self, source: BlobSource, *, observe: TransferObserver, acquire: AcquireBandwidth) -> None:
        self.source = source
        self.acquire = acquire
        self.deliveries = Deliveries()
        self._observe = observe
        self._blocklist = SourceBlocklist()
        large_slots = MAX_PASSTHROUGHS * 3 // 2  # One project can have two thirds of the slots.
        self._queue = BlobQueue(large_slots + MAX_SMALL_PASSTHROUGHS * 3 // 2, large_slots)
        self._closing = TaskSet()

    async def open(
        self, request: BlobRequest, start: int, stop: int, while_waiting: WhileWaiting = nullcontext
    ) -> Passthrough:
        """Return a reader for the bytes from `start` to `stop` (exclusive), once the first bytes are available.

        If too many streams are open, the call waits for its turn in a block of `while_waiting`. It raises
        TransferError, or StoreFull if the blob has no part digests and so cannot be verified without being stored.
        """
        digests = request.part_digests
        if digests is None:
            raise StoreFull("no space to store the blob, and it cannot be streamed because it has no part digests")
        request = self._blocklist.without_blocked(request)
        waiting = self._queue.total_waiting
        if not may_take_more(self._queue.waiting(request.project), waiting, MAX_WAITING):
            raise TooManyTransfers(f"{waiting} requests are already waiting for blobs", request.digest)
        place = await self._queue.acquire(request.project, request.size_bytes, while_waiting)

        passthrough = Passthrough(self, request, digests, range(start, stop))
        passthrough.on_close = partial(self._on_close, place, clock.monotonic())
        try:
            await passthrough.read(start, 0)
        except BaseException:
            passthrough.close()
            raise
        return passthrough

    async def close(self) -> None:
        """Wait until the closed streams have released their source connections."""
        await self._closing.wait()

    def _on_close(self, place: Place, started_at: float, passthrough: Passthrough) -> None:
        self._queue.leave(place)
        self._closing.start(passthrough.parts.aclose())

        failure = passthrough.failure
        digest = passthrough.request.digest
        now = clock.monotonic()
        if failure:
            fields = {"digest": str(digest), "reason": str(failure), "stores": sorted(passthrough.request.sources)}
            log.warning("passthrough_failed", extra=fields)
        self._blocklist.block(digest, passthrough.bad_sources)
        outcome = failure_outcome(failure) if failure else "passthrough"
        self._observe(TransferRecord(outcome, now - started_at, passthrough.received_bytes, {}))
