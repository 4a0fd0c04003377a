"""Fetches the blobs that this node does not have, and lets readers stream them while they download.

Each blob is fetched once, however many readers request it. Transfers have three levels of priority:

1. Blobs that a reader is waiting for. If there are too many, they wait for their turn (`replication.fetch.queue`).
2. Blobs that will probably be requested soon, and blobs whose readers have all left. Only a few of these run at a time,
   and while any reader is waiting they use few range requests. The others pause. A transfer without readers that blocks
   a more urgent one is suspended and resumed later.
3. Blobs that the `WorkSource` plans, although no reader has requested them.

A background transfer that is slow, because its source is distant or unhealthy, gives up its slot. It then continues
alongside the others or is resumed later. Small blobs from distant sources need no slot, so that all the layers of a
small image arrive together. Small copies and repairs are fetched in batches (`replication.fetch.batches`).
"""

import asyncio
import math
import os
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Sequence
from functools import cache, partial
from typing import NamedTuple, Self
from weakref import WeakValueDictionary

from consensus.model.names import Digest, StoreId
from consensus.system import clock, tracing
from consensus.system.tasks import cancel_all
from consensus.system.turns import in_turns, may_take_more
from replication.fetch import stripes
from replication.fetch.batches import BatchFetcher, BatchSource
from replication.fetch.delta import DeltaContext
from replication.fetch.outcomes import TransferObserver, failure_outcome
from replication.fetch.progress import RangeSubscription
from replication.fetch.queue import BlobQueue, Place
from replication.fetch.ratelimit import BandwidthLimiter
from replication.fetch.scheduler import MAX_REQUESTS
from replication.fetch.sources import (
    AdvertisedSources,
    BlobRequest,
    BlobSource,
    Deliveries,
    Priority,
    SourceBlocklist,
    SourcesUnreachable,
    TooManyTransfers,
    TransferAborted,
    TransferError,
    WorkSource,
)
from replication.fetch.stats import FetchStats
from replication.fetch.transfer import Transfer
from replication.peers.inventory import PROPAGATION_SECONDS, CacheIndex
from replication.peers.messages import TransferCause
from replication.reports import MemberReport, ReplicatorReport
from replication.stores import BlobStore, DownloadStore

# Transfers that have readers or are fully received. The overall limit is BACKGROUND_TRANSFERS higher.
MAX_TRANSFERS = 48  # One project can have two thirds of these, and of the subscriptions.
MAX_SUBSCRIPTIONS = 12_288  # Including those of queued blobs. Each gateway needs one for all readers of a range.
MAX_TOTAL_REQUESTS = 48  # Across all transfers, although each running transfer gets at least one.
MAX_PREFETCH_QUEUE = 256  # The length of the prefetch queue.
MAX_COPY_QUEUE = 4096  # The length of the queue of second copies, which the leader refills.
BACKGROUND_TRANSFERS = 2  # The number of slots for transfers without readers.
BACKGROUND_REQUESTS = 1  # Per background transfer, while any reader is waiting.
SLOW_SECONDS = 10.0  # After this time, a transfer no longer counts towards BACKGROUND_TRANSFERS.
SMALL_BYTES = 1024 * 1024  # Nor does a distant prefetch up to this size, which waits for round trips.
MAX_BACKGROUND_TRANSFERS = 8  # Including those. Applies separately to planned transfers and to the others.
TIME_SLICE_SECONDS = 300.0  # The minimum time that a planned transfer runs before it is suspended for another.
MAX_DEFERRED = 32  # The number of planned transfers that can be suspended and waiting to resume.
DEFER_SECONDS = 1800.0  # A deferred transfer is next in line after this time, before its partial download expires.


class FetcherStatus(NamedTuple):
    """A fetcher's process, blobs, readers and range requests in flight, and the length of its prefetch queue."""

    pid: int
    transfers: int
    subscriptions: int
    requests_in_flight: int
    waiting: int


FinishListener = Callable[[Digest, Exception | None], None]  # Gets a blob, and the error unless it is stored.


class _DeferredFetch(NamedTuple):
    resume_at: float
    request: BlobRequest


class Fetcher:
    """Runs all the blob transfers of a node. At the end of its `async with` block, it suspends them."""

    def __init__(  # noqa: PLR0913
        self,
        source: BlobSource,
        blobs: BlobStore,
        downloads: DownloadStore,
        *,
        observe: TransferObserver,
        cache_index: CacheIndex | None = None,
        work_sources: Sequence[WorkSource] = (),
        limiter: BandwidthLimiter | None = None,
        max_stripes: Callable[[StoreId], int] = lambda _: 1,
        batch_source: BatchSource | None = None,
        is_wanted: Callable[[Digest], bool] = lambda _: True,
        delta: DeltaContext | None = None,
    ) -> None:
        """Create a fetcher that writes to `downloads` and commits finished blobs to `blobs`.

        `observe` is called for every finished transfer, and `cache_index` is notified of every stored blob. `limiter`
        applies to all incoming data. `max_stripes` returns how many connections to a store small blobs may share.
        Without `batch_source`, every blob gets a transfer of its own. A copy or repair is dropped if `is_wanted`
        returns False when its turn comes, so that it cannot bring back a blob that was purged while it waited.
        Without `delta`, every blob is fetched whole.
        """
        self._source = source
        self._blobs = blobs
        self._downloads = downloads
        self._gossip_seconds = PROPAGATION_SECONDS if cache_index else 0.0
        self._cache_index = cache_index or CacheIndex()
        self._work_sources = work_sources  # The most urgent one is first.
        self.limiter = limiter or BandwidthLimiter()
        self._max_stripes = max_stripes
        self._is_wanted = is_wanted
        self._delta = delta
        self._batches = BatchFetcher(
            batch_source,
            downloads,
            self.limiter,
            is_wanted=is_wanted,
            has_readers=lambda: bool(self._readers),
            on_stored=self._record_batched,
            on_done=self.start_background,
        )
        self._planned: set[Transfer] = set()  # The transfers that came from the work source.
        self._blocklist = SourceBlocklist()
        self._stats = FetchStats(observe)
        self._deliveries = Deliveries()
        self._transfers: dict[Digest, Transfer] = {}  # Those that have started.
        self._queued: dict[Digest, Transfer] = {}  # Those that wait for a slot. Each has a reader.
        self._queue = BlobQueue(MAX_TRANSFERS)
        self._places: dict[Transfer, Place] = {}
        self._readers = Counter[str]()  # The number of subscriptions by share.
        self._prefetch_queue: deque[BlobRequest] = deque()
        self._copy_queue: dict[Digest, BlobRequest] = {}
        self._deferred: deque[_DeferredFetch] = deque()
        self._tasks: dict[Transfer, asyncio.Task[None]] = {}  # Includes suspended transfers that are still stopping.
        self.listeners: set[FinishListener] = set()  # They learn the result of each fetch.
        self._blocking_tasks = WeakValueDictionary[Digest, asyncio.Task[None]]()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        for transfer in list(self._queued.values()):
            self._leave_queue(transfer)
            transfer.failure = TransferAborted("the node is shutting down", transfer.blob_request.digest)
            transfer.notify()
        await self._batches.close()
        await cancel_all(self._tasks.values())

    @property
    def status(self) -> FetcherStatus:
        """Counts of the work in progress."""
        transfers = self._transfers.values()
        return FetcherStatus(
            pid=os.getpid(),
            transfers=len(transfers) + len(self._batches.digests),
            subscriptions=self._readers.total(),
            requests_in_flight=sum(len(transfer.requests) for transfer in transfers),
            waiting=len(self._prefetch_queue),
        )

    def report(self, pid: int, members: Sequence[MemberReport]) -> ReplicatorReport:
        """Return a report of the active and finished transfers. `members` lists the known peers."""
        waiting = [request.digest for request in self._prefetch_queue]
        return self._stats.report(self._transfers.values(), pid=pid, waiting=waiting, members=members)

    def sample(self) -> int:
        """Sample the rates, about once a second. Return how many requested blobs have been missing so far."""
        self._stats.sample(self._transfers.values())
        return self._stats.misses

    def subscribe(self, request: BlobRequest, start: int, stop: int) -> RangeSubscription:
        """Subscribe to the bytes from `start` to `stop` (exclusive), starting or queueing a transfer if necessary.

        Raises SourcesUnreachable if every source is blocked, and TooManyTransfers if the share has too many readers.
        """
        existing = self._transfers.get(request.digest) or self._queued.get(request.digest)
        self._stats.misses += existing is None or not existing.was_requested
        share = _share_of(request)
        readers = self._readers.total()
        try:
            if not may_take_more(self._readers[share], readers, MAX_SUBSCRIPTIONS):
                raise TooManyTransfers(f"{readers} requests are already waiting for blobs", request.digest)
            transfer = existing or self._create(request)
        except TransferError as error:
            self._stats.record_failure(request.digest, error)
            raise

        is_first_reader = not transfer.subscriptions
        transfer.reader_sources.update(request.sources)
        subscription = transfer.subscribe(start, stop)
        subscription.on_end = partial(self._on_unsubscribed, transfer, share)
        self._readers[share] += 1

        if existing is None:
            transfer.is_queued = True
            self._queued[request.digest] = transfer
            self._places[transfer] = self._queue.join(share, request.size_bytes, partial(self._on_admitted, transfer))
        elif is_first_reader:
            if transfer not in self._places:
                self._places[transfer] = self._queue.take(share, request.size_bytes)
            self._rebalance()
        return subscription

    def _on_admitted(self, transfer: Transfer) -> None:
        """Start a queued transfer, and suspend an idle one if there are too many."""
        del self._queued[transfer.blob_request.digest]
        transfer.is_queued = False
        if self._is_full() and (idle := self._idle()):
            self._suspend(idle[-1])
        self._start(transfer)
        self._rebalance()

    def _on_unsubscribed(self, transfer: Transfer, share: str) -> None:
        """Drop a queued transfer that has lost its last reader. One that has started continues in the background."""
        self._readers[share] -= 1
        if not self._readers[share]:
            del self._readers[share]
        if transfer.subscriptions or transfer not in self._places:
            return

        if transfer.is_queued:
            self._leave_queue(transfer)
            return
        if transfer.idle:
            self._queue.leave(self._places.pop(transfer))
        self._rebalance()

    def _leave_queue(self, transfer: Transfer) -> None:
        del self._queued[transfer.blob_request.digest]
        self._queue.leave(self._places.pop(transfer))
        self._finish(transfer.blob_request.digest, TransferAborted("the readers have left"), tried=False)

    def _finish(self, digest: Digest, failure: Exception | None, *, tried: bool = True) -> None:
        for work_source in self._work_sources:
            work_source.on_finished(digest, stored=failure is None, tried=tried)
        for listener in self.listeners:
            listener(digest, failure)

    def progress_of(self, digests: Collection[Digest]) -> tuple[int, bool]:
        """Return the bytes that have arrived of these blobs, and whether one of them waits for its turn."""
        downloads = [transfer.download for digest, transfer in self._transfers.items() if digest in digests]
        received_bytes = sum(download.pieces.received_bytes for download in downloads if download)
        return received_bytes, any(digest in self._queued for digest in digests)

    def _has_transfer(self, digest: Digest) -> bool:
        return digest in self._transfers or digest in self._queued

    def enqueue(self, requests: Sequence[BlobRequest]) -> None:
        """Queue blobs without a reader. Projects take turns. Those with the priority POLICY follow the work sources."""
        if copies := {request.digest: request for request in requests if request.priority is Priority.POLICY}:
            queue = _queue_of((self._copy_queue | copies).values(), MAX_COPY_QUEUE)
            self._copy_queue = {request.digest: request for request in queue}

        prefetches = [request for request in requests if request.priority is not Priority.POLICY]
        prefetches = [request for request in prefetches if not self._has_transfer(request.digest)]
        known = {request.digest for request in self._prefetch_queue} if prefetches else set()
        if added := [request for request in prefetches if request.digest not in known]:
            self._prefetch_queue = deque(_queue_of([*self._prefetch_queue, *added], MAX_PREFETCH_QUEUE))

        if copies or added:
            self.start_background()

    def delay_until(self, digest: Digest, task: asyncio.Task[None]) -> None:
        """Delay any new transfer of the blob until `task`, which has locked part of its data, has finished."""
        self._blocking_tasks[digest] = task

    def _idle(self) -> list[Transfer]:
        """Return the idle transfers, ordered so that the last one is the first to be paused or suspended."""
        idle = [transfer for transfer in self._transfers.values() if transfer.idle]
        return sorted(idle, key=lambda transfer: transfer in self._planned)

    def _is_full(self) -> bool:
        return len(self._transfers) >= MAX_TRANSFERS + BACKGROUND_TRANSFERS

    def _suspend(self, transfer: Transfer) -> None:
        """Stop a transfer, keep its partial download, and queue it to be resumed if that queue has room."""
        transfer.suspended = True
        self._tasks[transfer].cancel()
        self._remove(transfer)

        is_planned = transfer in self._planned
        if is_planned and len(self._deferred) < MAX_DEFERRED:
            self._deferred.append(_DeferredFetch(clock.monotonic() + DEFER_SECONDS, transfer.blob_request))
        elif not is_planned and len(self._prefetch_queue) < MAX_PREFETCH_QUEUE:
            self._prefetch_queue.appendleft(transfer.blob_request)
        else:
            self._finish(transfer.blob_request.digest, TransferAborted("more urgent blobs have displaced the transfer"))

    def _remove(self, transfer: Transfer) -> None:
        if self._transfers.get(transfer.blob_request.digest) is transfer:
            del self._transfers[transfer.blob_request.digest]
            self._stats.record_end(transfer)
        if place := self._places.pop(transfer, None):
            self._queue.leave(place)

    def _create(self, request: BlobRequest) -> Transfer:
        request = self._blocklist.without_blocked(self._with_cached_sources(request))
        lookup = partial(self._current_sources, request)
        return Transfer(
            request,
            self._source,
            AdvertisedSources(lookup, self._gossip_seconds, self._cache_index.report_missing),
            self._deliveries,
            limiter=self.limiter,
            is_wanted=partial(self._is_wanted, request.digest),
            delta=self._delta,
        )

    def _start(self, transfer: Transfer) -> Transfer:
        request = transfer.blob_request
        transfer.started_at = clock.monotonic()
        lock_holders = [task for other, task in self._tasks.items() if other.blob_request.digest == request.digest]
        if blocking_task := self._blocking_tasks.get(request.digest):
            lock_holders.append(blocking_task)

        self._transfers[request.digest] = transfer
        task = asyncio.get_running_loop().create_task(self._run(transfer, lock_holders))
        self._tasks[transfer] = task
        task.add_done_callback(lambda _: self._tasks.pop(transfer))
        return transfer

    def _with_cached_sources(self, request: BlobRequest) -> BlobRequest:
        stores = self._cache_index.locations(request.digest)
        return request.with_sources(store for store in stores if store != self._blobs.store_id)

    def _current_sources(self, request: BlobRequest) -> Sequence[StoreId]:
        """Return the currently known sources of the blob, except those that sent corrupt data."""
        transfer = self._transfers.get(request.digest)
        extended = request.with_sources(sorted(transfer.reader_sources) if transfer else ())
        try:
            return self._blocklist.without_blocked(self._with_cached_sources(extended)).sources
        except SourcesUnreachable:
            return ()

    def start_background(self) -> None:
        """Start background transfers while slots are free. Call this when the work source has new work."""
        while not self._is_full():
            background = [transfer for transfer in self._transfers.values() if not transfer.subscriptions]
            unplanned = [transfer for transfer in background if transfer not in self._planned]
            has_slot = len(unplanned) < MAX_BACKGROUND_TRANSFERS and _used_slots(unplanned) < BACKGROUND_TRANSFERS
            if has_slot and (request := self._next_prefetch()):
                self._start_in_background(request)
            elif not self._start_planned(background):
                break
        self._batches.send_all()
        self._rebalance()

    def _next_prefetch(self) -> BlobRequest | None:
        """Take the first prefetch whose share has room. The readers of any other would overtake the queued ones."""
        for index, request in enumerate(self._prefetch_queue):
            if self._queue.has_room(_share_of(request), request.size_bytes):
                del self._prefetch_queue[index]
                return request
        return None

    def _start_planned(self, background: Collection[Transfer]) -> bool:
        """Take the next planned blob if the transfers without readers leave a slot. Return whether one was taken."""
        if _used_slots(background) >= BACKGROUND_TRANSFERS:
            return False

        preempted = None
        planned = [transfer for transfer in background if transfer in self._planned]
        if len(planned) >= MAX_BACKGROUND_TRANSFERS:
            idle = [transfer for transfer in planned if transfer.idle]
            preempted = min(idle, key=lambda transfer: transfer.started_at, default=None)
            if preempted is None or clock.monotonic() - preempted.started_at < TIME_SLICE_SECONDS:
                return False

        may_batch = not self._batches.failed
        request = self._next_planned(has_free_slot=preempted is None)
        if request is None:
            return False
        if self._is_unreachable(request) or not self._is_wanted(request.digest):
            self._finish(request.digest, SourcesUnreachable("the blob is unreachable or not needed"), tried=False)
        elif may_batch and self._add_to_batch(request):
            return True
        elif transfer := self._start_in_background(request):
            self._planned.add(transfer)
            if preempted:
                self._suspend(preempted)
        return True

    def _add_to_batch(self, request: BlobRequest) -> bool:
        """Add the blob to a batch if it is suitable, and return whether it is in one."""
        if request.digest in self._batches.digests:
            return True
        if self._has_transfer(request.digest):
            return False
        try:
            return self._batches.try_add(self._blocklist.without_blocked(request))
        except SourcesUnreachable:
            return False

    def _next_planned(self, *, has_free_slot: bool) -> BlobRequest | None:
        """Return the next planned blob, or None.

        The blobs of failed batches come first, then a deferred blob that is due, and then the work source. A deferred
        blob that is not due yet is returned only if the work source is empty and `has_free_slot` is true.
        """
        if self._batches.failed:
            return self._batches.failed.popleft()
        if self._batches.is_full:
            return None
        if self._deferred and self._deferred[0].resume_at <= clock.monotonic():
            return self._deferred.popleft().request
        for work_source in self._work_sources:
            if request := work_source.next():
                return request
        if self._copy_queue:
            oldest = next(iter(self._copy_queue))
            return self._copy_queue.pop(oldest)
        if self._deferred and has_free_slot:
            return self._deferred.popleft().request
        return None

    def _is_unreachable(self, request: BlobRequest) -> bool:
        """Return whether every source is unreachable. Trying thousands of such blobs would take long."""
        sources = self._with_cached_sources(request).sources
        return bool(sources) and all(self._source.rtt_seconds(store) == math.inf for store in sources)

    def _start_in_background(self, request: BlobRequest) -> Transfer | None:
        if self._has_transfer(request.digest):
            return None
        try:
            if self._with_cached_sources(request).sources:
                return self._start(self._create(request))
        except SourcesUnreachable as error:
            self._stats.record_failure(request.digest, error)
        self._finish(request.digest, SourcesUnreachable("no other store is known to have the blob intact"))
        return None

    def _rebalance(self) -> None:
        """Divide the range requests among the transfers. Transfers with readers are served first."""
        with_readers = [transfer for transfer in self._transfers.values() if transfer.subscriptions]
        idle = self._idle()
        limited = [transfer for transfer in idle if not _is_small_prefetch(transfer)]
        fast = [transfer for transfer in limited if not _is_slow(transfer)]
        slow = [transfer for transfer in limited if _is_slow(transfer)]
        max_slow = BACKGROUND_TRANSFERS if with_readers else 2 * MAX_BACKGROUND_TRANSFERS
        paused = fast[BACKGROUND_TRANSFERS:] + slow[max_slow:]

        active_count = len(with_readers) or len(idle) - len(paused)
        has_backlog = bool(self._queued) or len(with_readers) > MAX_REQUESTS
        fair_share = max(1, MAX_TOTAL_REQUESTS // max(1, active_count))
        for transfer in self._transfers.values():
            has_priority = transfer.subscriptions or not with_readers
            transfer.max_requests = min(MAX_REQUESTS if has_priority else BACKGROUND_REQUESTS, fair_share)
            transfer.has_backlog = has_backlog

        for transfer in paused:
            transfer.max_requests = 0
        self._size_stripes()

    def _size_stripes(self) -> None:
        """Divide the open connections among the small blobs of pulls, by size."""
        striped = []
        for transfer in self._transfers.values():
            transfer.stripe_bytes = 0
            if transfer.max_requests and not transfer.has_backlog and transfer.is_latency_bound:
                striped.append(transfer)

        total_bytes = sum(max(0, transfer.blob_request.size_bytes - transfer.received_bytes) for transfer in striped)
        max_stripes = cache(self._max_stripes)  # Each call reads the state.
        for transfer in striped:
            nearest = min(transfer.blob_request.sources, key=self._source.rtt_seconds)
            transfer.stripe_bytes = stripes.stripe_size(total_bytes, max_stripes(nearest))

    async def _run(self, transfer: Transfer, after: Collection[asyncio.Task[None]]) -> None:
        request = transfer.blob_request
        started_at = clock.monotonic()
        try:
            with tracing.child_span("fetch blob", request.traceparent) as span:
                try:
                    await transfer.run(self._blobs, self._downloads, after)
                finally:
                    if span:
                        span.set_attribute("meridian.blob.digest", str(request.digest))
                        span.set_attribute("meridian.blob.size_bytes", request.size_bytes)
                        span.set_attribute("meridian.blob.received_bytes", transfer.received_bytes)
                    if span and transfer.failure and not transfer.suspended:
                        tracing.mark_failed(span, failure_outcome(transfer.failure))
        finally:
            self._remove(transfer)
            self._planned.discard(transfer)
            self._blocklist.block(request.digest, transfer.bad_sources)
            if not transfer.already_present:
                self._stats.record_result(transfer, clock.monotonic() - started_at)
                if not transfer.failure:
                    self._cache_index.record_stored(request.digest)
            if not transfer.suspended:
                self._finish(request.digest, transfer.failure)
        self.start_background()

    def _record_batched(self, request: BlobRequest, source: StoreId, seconds: float | None) -> None:
        if seconds is not None:
            self._stats.record_batched(request, source, seconds)
            self._cache_index.record_stored(request.digest)
        self._finish(request.digest, None)


def _share_of(request: BlobRequest) -> str:
    """Return the share of a blob. All second copies have one share, so they neither follow nor displace the pulls."""
    return "(copies)" if request.reason.cause is TransferCause.SECOND_COPY else request.project


def _queue_of(requests: Iterable[BlobRequest], max_length: int) -> list[BlobRequest]:
    return in_turns(requests, lambda request: request.project)[:max_length]


def _used_slots(transfers: Collection[Transfer]) -> int:
    return sum(not (_is_slow(transfer) or _is_small_prefetch(transfer)) for transfer in transfers)


def _is_slow(transfer: Transfer) -> bool:
    return clock.monotonic() - transfer.started_at >= SLOW_SECONDS


def _is_small_prefetch(transfer: Transfer) -> bool:
    request = transfer.blob_request
    return request.priority is Priority.PREFETCH and request.size_bytes <= SMALL_BYTES and transfer.is_latency_bound
