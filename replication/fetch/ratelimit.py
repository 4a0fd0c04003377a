"""Bandwidth limits for traffic between regions, shared by priority.

Bandwidth is acquired before each range request, one slice at a time, at roughly twenty slices a second. Data that is
already in flight is therefore never throttled: buffers do not fill up, the source never waits for this node, and each
slice arrives at the full speed of the link.

Blobs that a reader is waiting for come first, then policy replication, then repairs. Blobs with readers may also borrow
a little bandwidth in advance, at the expense of the others. To prevent starvation, the oldest waiter is served next
once it has been overtaken by many times its own size.
"""

import asyncio
import math
from collections.abc import AsyncIterator, Callable, Collection, Iterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Protocol

from consensus.model.names import StoreId
from consensus.model.policy import BandwidthLimit
from consensus.system import clock
from consensus.system.timeouts import wait_for_event
from replication.fetch.sources import Priority
from replication.peers.link import LinkLimit
from replication.timing import UPDATE_SECONDS

SLICES_PER_SECOND = 16  # Each second has at least this many slices, and at most twice as many.
UNLIMITED = 1 << 62
BORROW_SECONDS = 0.1  # How far readers may borrow bandwidth in advance. Longer than one slice takes.
CATCH_UP_SECONDS = 0.05  # How much lost time a bucket makes up for after the event loop was busy.
MAX_OVERTAKEN_FACTOR = 32  # A multiple of the waiter's own size, so starved traffic gets about 3%.
# Covers most of the header and TLS overhead, so that a limit is accurate to within 3% whether it is measured in blob
# bytes or on the wire.
OVERHEAD = 1.03
PRIORITIES_BY_CLASS = {
    "demand": (Priority.ON_DEMAND, Priority.PREFETCH),
    "policy": (Priority.POLICY,),
    "repair": (Priority.REPAIR,),
}  # Keyed by the traffic classes that a limit can name.


class BandwidthConsumer(Protocol):
    """A consumer of bandwidth."""

    @property
    def priority(self) -> Priority:
        """The current priority. Lower values go first, and the value may change during a wait."""


class _Passthrough:
    priority = Priority.ON_DEMAND


PASSTHROUGH_CONSUMER = _Passthrough()  # A pull that has no transfer.


@dataclass(eq=False, slots=True)
class _Waiter:
    consumer: BandwidthConsumer
    count: int
    granted: asyncio.Future[None] = field(default_factory=lambda: asyncio.get_running_loop().create_future())


class Bucket:
    """A token bucket that limits traffic of the given `priorities`. Use it from one event loop."""

    def __init__(self, bytes_per_second: int, priorities: Collection[Priority] = tuple(Priority)) -> None:
        max_slice_bytes = bytes_per_second // SLICES_PER_SECOND
        self.slice_bytes = 1 << (max_slice_bytes.bit_length() - 1)  # Rounded down to a power of two.
        self._bytes_per_second: float = bytes_per_second
        self._priorities = priorities
        self._waiters: list[_Waiter] = []  # Oldest first.
        self._overtaken_bytes = 0  # Bytes granted ahead of the oldest waiter.
        self._free_at = 0.0  # The time at which all the bandwidth granted so far has been used.
        self._wakeup = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    def applies_to(self, consumer: BandwidthConsumer) -> bool:
        """Return whether this bucket limits the consumer at its current priority."""
        return consumer.priority in self._priorities

    async def acquire(self, consumer: BandwidthConsumer, count: int) -> None:
        """Wait until `count` bytes may be requested, or until this bucket no longer applies."""
        while count > 0 and self.applies_to(consumer) and self._bytes_per_second < math.inf:
            waiter = _Waiter(consumer, min(count, self.slice_bytes))
            self._waiters.append(waiter)
            self._wakeup.set()
            if self._task is None:
                self._task = asyncio.get_running_loop().create_task(self._serve())
            await waiter.granted
            count -= waiter.count

    def disable(self) -> None:
        """Remove the limit, and release the current waiters."""
        self._bytes_per_second = math.inf
        self._free_at = 0.0
        self._wakeup.set()

    async def _serve(self) -> None:
        while self._prune():
            oldest = self._waiters[0]
            now = clock.monotonic()
            is_starved = self._overtaken_bytes >= MAX_OVERTAKEN_FACTOR * oldest.count
            waiter = oldest if is_starved else min(self._waiters, key=lambda waiter: waiter.consumer.priority)
            borrow_seconds = BORROW_SECONDS if is_starved or waiter.consumer.priority is Priority.ON_DEMAND else 0.0
            if self._free_at > now + borrow_seconds:
                self._wakeup.clear()  # A new waiter may be more urgent.
                await wait_for_event(self._wakeup, min(self._free_at - borrow_seconds - now, UPDATE_SECONDS))
                continue

            cost_seconds = waiter.count * OVERHEAD / self._bytes_per_second
            self._free_at = max(self._free_at, now - CATCH_UP_SECONDS) + cost_seconds
            self._overtaken_bytes = 0 if waiter is oldest else self._overtaken_bytes + waiter.count
            waiter.granted.set_result(None)
        self._task = None

    def _prune(self) -> bool:
        """Release the waiters that are no longer limited, drop finished ones, and return whether any remain."""
        for waiter in self._waiters:
            if not waiter.granted.done() and not self.applies_to(waiter.consumer):
                waiter.granted.set_result(None)
        self._waiters = [waiter for waiter in self._waiters if not waiter.granted.done()]
        return bool(self._waiters)


class BandwidthLimiter:
    """The bandwidth limits that apply to a node in `region`. There are none until `configure` is called.

    `region_of` returns the region of a store, if known. Traffic from an unknown region counts against the limits of
    every source region. Traffic to which no bandwidth limit applies uses the limit that `link_of` returns, if any.
    """

    def __init__(
        self,
        region: str = "",
        region_of: Callable[[StoreId], str | None] = lambda _: None,
        link_of: Callable[[StoreId], LinkLimit | None] = lambda _: None,
    ) -> None:
        self.link_of = link_of
        self._region = region
        self._region_of = region_of
        self._buckets: dict[BandwidthLimit, Bucket] = {}

    def configure(self, limits: Sequence[BandwidthLimit], now_ms: int) -> None:
        """Activate those of `limits` that apply to this region at time `now_ms`, also for waiting consumers."""
        hour = now_ms // 3_600_000 % 24
        for_region = [limit for limit in limits if not limit.targets or self._region in limit.targets]
        active = [limit for limit in for_region if limit.applies_at(hour)]

        previous = self._buckets
        self._buckets = {limit: previous.get(limit) or _bucket_for(limit) for limit in active}
        for limit in previous.keys() - self._buckets.keys():
            previous[limit].disable()

    def max_slice_bytes(self, consumer: BandwidthConsumer, *stores: StoreId) -> int:
        """Return the request size, a power of two, for the least restricted of `stores`."""
        return max((self._slice_bytes(consumer, store) for store in stores), default=UNLIMITED)

    def _slice_bytes(self, consumer: BandwidthConsumer, store: StoreId) -> int:
        return min((bucket.slice_bytes for bucket in self._buckets_for(consumer, store)), default=UNLIMITED)

    def request_bytes(self, consumer: BandwidthConsumer, store: StoreId, parallel: int) -> int:
        """Return the size for one of the consumer's `parallel` requests to a store."""
        link = self._link(consumer, store)
        return link.request_bytes(parallel) if link else self._slice_bytes(consumer, store)

    def _link(self, consumer: BandwidthConsumer, store: StoreId) -> LinkLimit | None:
        return self.link_of(store) if self._slice_bytes(consumer, store) == UNLIMITED else None

    async def acquire(self, consumer: BandwidthConsumer, store: StoreId, count: int) -> None:
        """Wait until `count` bytes may be requested from the store."""
        acquired: set[Bucket] = set()
        while True:  # The limits can change during each wait.
            remaining = [bucket for bucket in self._buckets_for(consumer, store) if bucket not in acquired]
            if not remaining:
                return
            await remaining[0].acquire(consumer, count)
            acquired.add(remaining[0])

    async def acquire_for_passthrough(self, store: StoreId, count: int) -> bool:
        """Wait until `count` bytes may be passed through to a client, and return whether any limit applies."""
        await self.acquire(PASSTHROUGH_CONSUMER, store, count)
        return self._slice_bytes(PASSTHROUGH_CONSUMER, store) != UNLIMITED

    @asynccontextmanager
    async def reserve(
        self, consumer: BandwidthConsumer, store: StoreId, count: int, on_wait: Callable[[], None] = lambda: None
    ) -> AsyncIterator[None]:
        """Wait until the block may request `count` bytes. `on_wait` is called first, unless the link has room."""
        if count and (link := self._link(consumer, store)):
            async with link.reserve(count, lambda: consumer.priority, on_wait):
                yield
        else:
            on_wait()
            await self.acquire(consumer, store, count)
            yield

    def _buckets_for(self, consumer: BandwidthConsumer, store: StoreId) -> Iterator[Bucket]:
        """Yield the buckets that limit the consumer's traffic from the store to this node."""
        region = self._region_of(store) if self._buckets else None
        for limit, bucket in self._buckets.items():
            matches_source = not limit.sources or region is None or region in limit.sources
            if matches_source and bucket.applies_to(consumer):
                yield bucket


def _bucket_for(limit: BandwidthLimit) -> Bucket:
    priorities = [priority for name in limit.classes for priority in PRIORITIES_BY_CLASS[name]]
    return Bucket(limit.bytes_per_second, priorities or tuple(Priority))
