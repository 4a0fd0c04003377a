"""Downloads one blob from other stores into the local store, while readers stream it.

The blob is fetched with several parallel range requests, chosen by `replication.fetch.scheduler`, and is written to
disk as it arrives. For a distant source, each request covers a span, which is a fraction of a piece. The piece that
readers are waiting for is then fetched in parallel too, and the end of the transfer does not depend on the slowest
request. A small blob from a distant source is one span, which is fetched in stripes (`replication.fetch.stripes`).
Readers see only verified bytes (`replication.fetch.verify`), and those never change. A background copy takes
unchanged ranges from a similar local blob (`replication.fetch.delta`).

A very large blob has no part digests, and its readers would time out while they waited for all of it. They get its
bytes as they arrive, except for the last one of their range, so a response with wrong bytes never completes.

A corrupt part is fetched again. If a single source sent all of it, the other sources are used. Otherwise the transfer
switches to requesting whole pieces, and fetches a piece with a corrupt part from one source only, so that the next
corruption can be attributed.

If the data from every source fails verification, the part digests in the log may be wrong. The blob is then fetched
once more without them, and readers see no more of it until the whole blob matches its digest.
"""

import asyncio
import math
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import AbstractAsyncContextManager, aclosing, asynccontextmanager, suppress
from functools import partial
from typing import NamedTuple

from consensus.model import parts
from consensus.model.names import StoreId
from consensus.system import clock
from consensus.system.coalesce import result_of
from consensus.system.tasks import TaskSet, cancel_all
from consensus.system.timeouts import wait_for_event
from replication.fetch import stripes
from replication.fetch.chunks import Matches
from replication.fetch.delta import Delta, DeltaContext, DeltaFailed
from replication.fetch.outcomes import BytesBySource
from replication.fetch.progress import RangeSubscription, TransferProgress
from replication.fetch.ratelimit import BandwidthLimiter
from replication.fetch.scheduler import MAX_REQUESTS, FailureCause, RangeRequest, RangeScheduler
from replication.fetch.sources import (
    AdvertisedSources,
    BlobLost,
    BlobRequest,
    BlobSource,
    Deliveries,
    Priority,
    SourcesUnreachable,
    TransferAborted,
    TransferCorrupt,
    TransferError,
    require_size,
)
from replication.peers.directory import DISTANT_SECONDS, PeerError, PeerProtocolError, PeerUnreachable
from replication.peers.messages import RangeResponse, TransferCause
from replication.stores import (
    BlobNotFound,
    BlobStore,
    DigestMismatch,
    Download,
    DownloadStore,
    StoreError,
    StoreUnavailable,
)
from replication.timing import RECHECK_SECONDS

SPAN_BYTES = 1024 * 1024  # The size of a range request to a distant source.
MAX_SPANS = 4096  # Very large blobs use larger spans to stay within this number.
HASH_BYTES = 1024 * 1024  # The hash continues as soon as this many contiguous bytes are available.
MAX_HASH_BYTES = 16 * 1024 * 1024  # In one job.
MAX_HELD_BACK_BYTES = 64 * 1024 * 1024  # A blob without part digests up to this size is verified before it is read.


class _Slice(NamedTuple):
    """The end of the range to request next."""

    stop: int
    stripe_bytes: int
    matches: Matches


class Transfer(TransferProgress):
    """The download of one blob. Call `run` once.

    `max_requests` limits the concurrent range requests and may be changed at any time. 0 pauses the transfer.
    `stripe_bytes` is the size of the stripes in which new requests are made, or 0 for no stripes. A transfer fails,
    even with readers, if `is_wanted` returns False once its files exist. A later purge finds those files.
    """

    def __init__(
        self,
        blob_request: BlobRequest,
        source: BlobSource,
        advertised: AdvertisedSources | None = None,
        deliveries: Deliveries | None = None,
        *,
        limiter: BandwidthLimiter | None = None,
        is_wanted: Callable[[], bool] = lambda: True,
        delta: DeltaContext | None = None,
    ) -> None:
        super().__init__()
        self.blob_request = blob_request
        self.started_at = clock.monotonic()
        self.hashed_bytes = 0  # Progress of the whole-blob hash.
        self.already_present = False  # The blob was already in the local store.
        self.received_bytes = 0  # Includes corrupt and duplicate bytes.
        self.by_source = BytesBySource()
        self.used_sources: set[StoreId] = set()
        self.reader_sources: set[StoreId] = set()  # Sources that readers named when they subscribed.
        self.bad_sources: set[StoreId] = set()  # Sources that sent corrupt data.
        self.part_digests_discarded = False  # When this is set, the sources blamed so far are cleared.
        self.source_errors: defaultdict[FailureCause, int] = defaultdict(int)
        self.max_requests = MAX_REQUESTS
        self.stripe_bytes = 0
        self.was_requested = False  # A reader subscribed at some point, although it may have left.
        self.suspended = False  # The transfer was stopped without failing, and may be resumed.
        self._advertised = advertised or AdvertisedSources(tuple, 0.0, lambda *_: None)
        self._deliveries = deliveries or Deliveries()
        self._source = source
        self._is_wanted = is_wanted
        self._limiter = limiter or BandwidthLimiter()
        self._delta = Delta(blob_request, delta, self.by_source)
        self._wakeup = asyncio.Event()
        self.requests: dict[RangeRequest, asyncio.Task[None]] = {}
        self._striped_spans: set[int] = set()
        self._writes = TaskSet()  # Each outlasts a cancelled request, so that no second writer starts on its piece.
        self._locks: defaultdict[int, asyncio.Lock] = defaultdict(asyncio.Lock)
        # The sources of each piece's unverified bytes. None stands for bytes from an earlier attempt or a base.
        self._unverified_sources: defaultdict[int, set[StoreId | None]] = defaultdict(set)
        self._needs_whole_pieces = False  # A corrupt part was assembled from several sources.
        self._disk_failure: StoreError | None = None
        self._last_error = "no other store is known to have the blob"

    @property
    def priority(self) -> Priority:
        """The current priority, which is the highest while a reader is waiting."""
        return Priority.ON_DEMAND if self.subscriptions else self.blob_request.priority

    @property
    def is_latency_bound(self) -> bool:
        """Whether a pull's blob is so small, and its sources so distant, that slow start takes most of the time."""
        request = self.blob_request
        is_for_pull = self.priority <= Priority.PREFETCH and request.reason.cause is not TransferCause.SECOND_COPY
        if request.size_bytes > stripes.MAX_BLOB_BYTES or not is_for_pull:
            return False
        rtt_seconds = min(map(self._source.rtt_seconds, request.sources), default=0.0)
        return DISTANT_SECONDS <= rtt_seconds < math.inf

    @property
    def idle(self) -> bool:
        """Whether the transfer has no readers and still has bytes to receive."""
        return not self.subscriptions and not (self.download and self.download.pieces.complete)

    async def run(self, blobs: BlobStore, downloads: DownloadStore, after: Collection[asyncio.Task[None]] = ()) -> None:
        """Download the blob once the tasks in `after` have unlocked its data. Errors are stored in `failure`."""
        try:
            if after:
                await asyncio.wait(after)
            await self._fetch(blobs, downloads)
            self.verified = True
        except (TransferError, StoreError) as error:
            self.failure = error
        except BaseException:
            self.failure = TransferAborted("the node is shutting down", self.blob_request.digest)
            raise
        finally:
            self.notify()

    def subscribe(self, start: int, stop: int) -> RangeSubscription:
        """Subscribe a reader to the bytes from `start` to `stop` (exclusive)."""
        self.was_requested = True
        subscription = RangeSubscription(self, start, stop)
        self.subscriptions.add(subscription)
        self._wakeup.set()
        return subscription

    async def _fetch(self, blobs: BlobStore, downloads: DownloadStore) -> None:
        blob_request = self.blob_request
        with suppress(BlobNotFound):  # The blob may have been stored since this transfer was planned.
            self.already_present = await blobs.stat(blob_request.digest) == blob_request.size_bytes
            if self.already_present:
                return

        is_optional = blob_request.is_for_cache and blob_request.part_digests is not None  # Passthrough needs them.
        download = await downloads.open_download(
            blob_request.digest, blob_request.size_bytes, blob_request.parts, is_for_cache=is_optional
        )
        if not self._is_wanted():
            with suppress(StoreError):  # Any leftovers expire later.
                await download.discard()
            raise TransferAborted("no repository has the blob any more", blob_request.digest)

        self.resumed_bytes = download.pieces.received_bytes
        self._unverified_sources.update((piece, {None}) for piece in download.pieces.unverified_pieces())
        self.download = download
        is_large = blob_request.size_bytes > MAX_HELD_BACK_BYTES or not parts.part_count(blob_request.size_bytes)
        self.streams_unverified = is_large and not download.pieces.verifiable
        self.notify()

        resumable = False
        try:
            async with self._delta.searching(self, self._wakeup.set):
                await self._receive(download)
            if self.streams_unverified:  # The readers need not wait for the store, which can take minutes.
                self.matches_digest = download.has_digest(blob_request.digest)
                self.notify()
            await download.commit(blob_request.digest)
        except DigestMismatch as error:
            if len(self.used_sources) == 1 and not self.resumed_bytes and not self._delta.was_used:
                self.bad_sources |= self.used_sources
            self._delta.discard()
            raise TransferCorrupt(
                f"the fetched content has digest {error.actual}, expected {error.expected}", blob_request.digest
            ) from error
        except TransferError, StoreUnavailable, asyncio.CancelledError:
            resumable = download.pieces.received_bytes > 0
            raise
        finally:
            self._delta.count_reuse(download.pieces.received_bytes - self.resumed_bytes - self.received_bytes)
            with suppress(StoreError):  # Any leftovers expire later.
                if resumable:
                    await download.suspend()
                else:
                    await download.discard()

    async def _receive(self, download: Download) -> None:
        scheduler = self._create_scheduler(download)
        download.split(self._initial_span_bytes(download, scheduler))
        scheduler.pieces = download.spans
        hash_task = asyncio.get_running_loop().create_task(self._hash_prefix(download))
        try:
            while not download.pieces.complete:
                if self._needs_whole_pieces and not _uses_whole_pieces(download):
                    await self._cancel_requests()
                    download.split(download.pieces.piece_bytes)
                    scheduler.pieces = download.spans
                self._dispatch(download, scheduler)

                now = clock.monotonic()
                if self._advertised.has_timed_out(now, exhausted=scheduler.is_exhausted(now)):
                    scheduler = await self._retry_without_part_digests(download, scheduler)
                    continue

                await wait_for_event(self._wakeup, RECHECK_SECONDS)
                self._wakeup.clear()
                woken_at = clock.monotonic()
                scheduler.excuse(max(0.0, woken_at - now - RECHECK_SECONDS), woken_at)
            await hash_task
        finally:
            hash_task.cancel()
            await self._cancel_requests()
            # The hashing may keep running after it is cancelled.
            await asyncio.gather(hash_task, return_exceptions=True)

    def _initial_span_bytes(self, download: Download, scheduler: RangeScheduler) -> int:
        size_bytes = self.blob_request.size_bytes
        uses_spans = not (scheduler.has_near_source or self.stripe_bytes)
        span_bytes = SPAN_BYTES if uses_spans else download.pieces.piece_bytes
        span_bytes = min(span_bytes, self._limiter.max_slice_bytes(self, *self.blob_request.sources))

        min_span_bytes = 1 << (size_bytes // MAX_SPANS).bit_length()
        return max(span_bytes, min_span_bytes)

    async def _cancel_requests(self) -> None:
        """Cancel all range requests and wait for their writes, which cancellation does not interrupt."""
        for request in self.requests:
            request.invalidated = True
        await cancel_all(self.requests.values())
        await self._writes.wait()

    def _dispatch(self, download: Download, scheduler: RangeScheduler) -> None:
        """Cancel overdue range requests and start new ones. Raises the StoreError of an earlier write."""
        now = clock.monotonic()
        if self._disk_failure:
            raise self._disk_failure
        for request in scheduler.requests_to_cancel(now):
            self.requests[request].cancel()

        waits_for_matches = self._delta.is_worth_waiting_for and not self.subscriptions
        scheduler.max_requests = 0 if waits_for_matches else self.max_requests
        scheduler.add_sources(self._advertised.poll(now, exhausted=scheduler.is_exhausted(now)))
        needed_offsets = self.needed_offsets(download)
        while new_request := scheduler.next(needed_offsets, now):
            self.requests[new_request] = asyncio.create_task(self._run_request(download, scheduler, new_request))

    def _create_scheduler(self, download: Download) -> RangeScheduler:
        """Create a scheduler. Without part digests it keeps to one source, so that corruption can be attributed."""
        spread = download.pieces.verifiable
        return RangeScheduler(
            download.spans, self.blob_request.sources, rtt_seconds=self._source.rtt_seconds, spread=spread
        )

    async def _retry_without_part_digests(self, download: Download, scheduler: RangeScheduler) -> RangeScheduler:
        """Return a new scheduler if the part digests may have failed all sources. Otherwise raise TransferError."""
        if scheduler.all_not_found:
            raise BlobLost("the blob is missing from every store that should have it", self.blob_request.digest)
        if not scheduler.all_corrupt:
            raise SourcesUnreachable(self._last_error, self.blob_request.digest)
        if not self.blob_request.parts:
            raise TransferCorrupt("every store that has the blob sent corrupt data", self.blob_request.digest)

        await self._writes.wait()
        await download.discard_part_digests()
        self.part_digests_discarded = True
        self.resumed_bytes = 0
        self.bad_sources.clear()
        self.used_sources.clear()
        self._unverified_sources.clear()
        self.notify()
        return self._create_scheduler(download)

    async def _run_request(self, download: Download, scheduler: RangeScheduler, request: RangeRequest) -> None:
        cause = None
        try:
            await self._receive_span(download, scheduler, request)
            cause = FailureCause.BAD_RESPONSE if request.source in self.bad_sources else None
        except PeerError as error:
            cause = FailureCause.of(error)
            self._last_error = str(error)
        except asyncio.CancelledError:
            cause = self._cancellation_cause(scheduler, request)
            raise
        finally:
            del self.requests[request]
            # Discard the unverified bytes, so that the next attempt has a single source too.
            if request.piece in scheduler.suspect_pieces:
                request.invalidated = True
                self._writes.start(self._drop_unverified(download, scheduler, request.piece, request.source))

            scheduler.on_finished(request, cause, clock.monotonic())
            if cause:
                self.source_errors[cause] += 1
            if cause is FailureCause.NOT_FOUND:
                self._advertised.report_missing(request.source, self.blob_request.digest)
            self._wakeup.set()

    async def _receive_span(self, download: Download, scheduler: RangeScheduler, request: RangeRequest) -> None:
        """Receive the request's span, one slice at a time if a limit applies."""
        span_stop = download.spans.stop(request.piece)
        may_stripe = request.piece not in self._striped_spans  # The stripes may have caused the failure.
        stripe_count = 1
        while request.position < span_stop and not request.invalidated:
            if may_stripe and 0 < self.stripe_bytes < span_stop - request.position:
                self._striped_spans.add(request.piece)
                stripe_count = max(stripe_count, math.ceil((span_stop - request.position) / self.stripe_bytes))
            with suppress(DeltaFailed):
                async with self._reserve_slice(scheduler, request, span_stop, stripe_count) as next_slice:
                    scheduler.resume(request, clock.monotonic())
                    await self._receive_slice(download, scheduler, request, next_slice)

    @asynccontextmanager
    async def _reserve_slice(
        self, scheduler: RangeScheduler, request: RangeRequest, span_stop: int, stripe_count: int
    ) -> AsyncIterator[_Slice]:
        """Wait until the next slice of the span may be requested. Bytes from a base need no bandwidth."""
        matches = self._delta.matches
        parallel = len(self.requests) if stripe_count == 1 else stripes.MAX_STRIPES // stripe_count
        slice_bytes = self._limiter.request_bytes(self, request.source, parallel)
        count = min(matches.gap_bytes(request.position, span_stop), slice_bytes)

        # Without a wait the timeouts keep running, so that a slow source is detected.
        async with self._limiter.reserve(self, request.source, count, partial(scheduler.pause, request)):
            # Stripes only shorten slow start. On a congested link, their many requests would add to the load.
            link = self._limiter.link_of(request.source)
            stripe_bytes = 0 if link and link.is_congested else stripes.stripe_size(count, stripe_count)
            yield _Slice(matches.stop_after(request.position, span_stop, count), stripe_bytes, matches)

    async def _receive_slice(
        self, download: Download, scheduler: RangeScheduler, request: RangeRequest, next_slice: _Slice
    ) -> None:
        stop = next_slice.stop
        finishing = False
        async with self._open(request, next_slice) as stream, aclosing(self.coalesce(stream.chunks)) as chunks:
            require_size(stream, self.blob_request.size_bytes)
            async for chunk in chunks:
                if request.position + len(chunk) > stop:
                    raise PeerProtocolError("the source sent more bytes than were requested")
                offset = request.position
                now = clock.monotonic()
                scheduler.on_bytes(request, len(chunk), now)
                self._deliveries.record(request.source, self.blob_request.digest, now)
                if not finishing and scheduler.is_finishing(request, now):
                    finishing = True
                    self._wakeup.set()

                sent_bytes = next_slice.matches.gap_bytes(offset, offset + len(chunk))
                self.received_bytes += sent_bytes
                self.by_source.received[request.source] += sent_bytes
                self.used_sources.add(request.source)
                origin = request.source if sent_bytes == len(chunk) else None
                write = self._write_chunk(download, scheduler, request, offset=offset, chunk=chunk, origin=origin)
                await result_of(self._writes.start(write))
                if request.invalidated:
                    return
        if request.position < stop:
            raise PeerUnreachable("the source ended the response early")

    def _open(self, request: RangeRequest, next_slice: _Slice) -> AbstractAsyncContextManager[RangeResponse]:
        blob = self.blob_request
        start = request.position
        stop = next_slice.stop
        if any(next_slice.matches.within(start, stop)):
            return self._delta.open(request.source, range(start, stop), next_slice.matches)
        if 0 < next_slice.stripe_bytes < stop - start:
            return stripes.stream_stripes(
                self._source, request.source, blob, range(start, stop), next_slice.stripe_bytes
            )
        return self._source.stream_blob(request.source, blob.digest, start, stop, blob.reason)

    def _cancellation_cause(self, scheduler: RangeScheduler, request: RangeRequest) -> FailureCause | None:
        if request.source in self.bad_sources:
            return FailureCause.BAD_RESPONSE
        if request.invalidated and request.piece not in scheduler.suspect_pieces:
            return None  # A different source sent corrupt data.
        if request.invalidated or not scheduler.is_stalled(request, clock.monotonic()):
            return FailureCause.OVERTAKEN
        self._last_error = "the source stopped sending data"
        is_busy = self._deliveries.is_busy(request.source, self.blob_request.digest, since=request.last_byte_at)
        return FailureCause.BUSY if is_busy else FailureCause.STALLED

    async def _write_chunk(
        self,
        download: Download,
        scheduler: RangeScheduler,
        request: RangeRequest,
        *,
        offset: int,
        chunk: bytes,
        origin: StoreId | None,
    ) -> None:
        pieces = download.pieces
        piece = pieces.index_at(offset)
        try:
            async with self._locks[piece]:
                duplicate_bytes = download.spans.received_end(request.piece) - offset
                if request.invalidated or not 0 <= duplicate_bytes < len(chunk):
                    return

                verified_before = pieces.verified_end(piece)
                self._unverified_sources[piece].add(origin)
                is_valid = await download.write(request.piece, chunk[duplicate_bytes:])
                if pieces.verified_end(piece) > verified_before:
                    scheduler.suspect_pieces.discard(piece)
                    if _uses_whole_pieces(download):  # With spans, other sources may have sent the following bytes.
                        self._unverified_sources[piece] = {origin}

                # Spans arrive in any order, so they can hold bytes anywhere in the piece.
                data_end = pieces.received_end(piece) if _uses_whole_pieces(download) else pieces.stop(piece)
                if not is_valid:
                    self._handle_corrupt_part(download, scheduler, piece)
                elif pieces.verified_end(piece) == data_end:
                    self._unverified_sources.pop(piece)

                # Otherwise there are no new bytes to read or hash.
                if pieces.verified_end(piece) > verified_before or not pieces.verifiable:
                    self.notify()
                if pieces.complete:
                    self._wakeup.set()
        except StoreError as error:
            self._disk_failure = error
            self._wakeup.set()

    def _handle_corrupt_part(self, download: Download, scheduler: RangeScheduler, piece: int) -> None:
        """Handle a part that failed verification and was discarded, blaming its source if there was only one."""
        scheduler.invalidate_range(download.pieces.start(piece), download.pieces.stop(piece))
        self._wakeup.set()
        source, *others = self._unverified_sources.pop(piece)
        if others or source is None:
            self._delta.give_up("a part does not match its digest")
            if _uses_whole_pieces(download):
                scheduler.suspect_pieces.add(piece)
            self._needs_whole_pieces = True
            return

        self._last_error = "the source sent corrupt data"
        self.bad_sources.add(source)
        scheduler.ban_source(source)
        affected = [other for other, sources in self._unverified_sources.items() if source in sources]
        for other in affected:
            self._writes.start(self._drop_unverified(download, scheduler, other, source))

    async def _drop_unverified(
        self, download: Download, scheduler: RangeScheduler, piece: int, source: StoreId
    ) -> None:
        """Discard the piece's unverified bytes if `source` sent any of them."""
        async with self._locks[piece]:
            if source in self._unverified_sources[piece]:
                download.drop_unverified(piece)
                del self._unverified_sources[piece]
                scheduler.invalidate_range(download.pieces.start(piece), download.pieces.stop(piece))
                self._wakeup.set()

    async def _hash_prefix(self, download: Download) -> None:
        """Hash the contiguous prefix while the rest is downloading, unless readers of verified parts need the CPU."""
        try:
            hashed = 0
            size_bytes = self.blob_request.size_bytes
            while hashed < size_bytes:
                changed = self.changed
                pieces = download.pieces
                extent = pieces.verified_extent(hashed) if pieces.verifiable else pieces.received_extent(hashed)
                yields = pieces.verifiable and any(reader.limit < reader.stop for reader in self.subscriptions)
                if (extent - hashed >= HASH_BYTES and not yields) or extent == size_bytes:
                    hashed = self.hashed_bytes = await download.hash_up_to(min(extent, hashed + MAX_HASH_BYTES))
                else:
                    await changed.wait()
        except StoreError as error:
            self._disk_failure = error
            self._wakeup.set()
            raise


def _uses_whole_pieces(download: Download) -> bool:
    return download.spans.piece_bytes == download.pieces.piece_bytes
