"""The limit on the bytes that a process has in flight on its link to a distant member (decision 26).

TCP sends until the queue at the bottleneck is full, and many connections with BBR keep sending while most packets are
lost. The log shares that link. The limit therefore falls when the kernel's round-trip time shows a queue. A busy
process does not delay that signal. Each process of a node has its own limit, and all of them react to the same queue.
"""

import asyncio
import math
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

from consensus.system import clock
from replication.timing import BUSY_SECONDS, TICK_SECONDS

QUEUE_SECONDS = 0.05  # The limit aims at this queueing delay, which shows that the link is full.
BURST_SECONDS = 0.4  # Limits the growth of the limit, and so the time for which it can overload a link.

MIN_REQUEST_BYTES = 64 * 1024
MIN_BYTES = 2 * MIN_REQUEST_BYTES
FIRST_BYTES = 1280 * 1024  # A small image fits, and a link of 10 Mbit/s carries it in a second.
MAX_IDLE_BYTES = 4 * 1024 * 1024  # The highest limit after a pause, in which the link may have changed.
MAX_BYTES = 128 * 1024 * 1024
BACKLOG_REQUESTS = 4  # The requests that share the limit while others wait. More would only cost CPU time.


@dataclass(eq=False, slots=True)
class _Request:
    size_bytes: int
    priority: Callable[[], int]
    admitted: asyncio.Event = field(default_factory=asyncio.Event)


class LinkLimit:
    """Admits requests while their bytes fit into `size_bytes`. Use it from one event loop.

    The limit doubles in each round trip until the link is full. It then changes by just the bytes that the queue has
    too many or too few. A low rate alone, as with packet loss, never lowers it.
    """

    def __init__(self) -> None:
        self.size_bytes = FIRST_BYTES
        self._waiting: list[_Request] = []
        self._in_flight: set[_Request] = set()
        self._finished_bytes = 0
        self._finished_at = self._full_at = -math.inf
        self._rates = deque[float](maxlen=8)  # Their maximum leaves out retransmissions.
        self._round_trips = deque([0.0], maxlen=4)  # Their minimum leaves out delayed acknowledgements.
        self._idle_round_trips = deque[float](maxlen=64)  # Their minimum leaves out connections that met a queue.

    def record_round_trip(self, seconds: float, lowest_seconds: float) -> None:
        """Record the kernel's latest round-trip time on a connection, and the lowest one on that connection."""
        self._round_trips.append(seconds)
        self._idle_round_trips.append(lowest_seconds)

    @property
    def idle_seconds(self) -> float:
        """The round-trip time without a queue, or 0 before the first request."""
        return min(self._idle_round_trips, default=0.0)

    @property
    def is_congested(self) -> bool:
        """Whether requests wait for the link, or several of them share a queue. A lone request may follow a pause."""
        return bool(self._waiting) or (len(self._in_flight) > 1 and self._is_full)

    def current_bytes(self) -> int:
        """Return the limit, which is lowered first if the link has been idle."""
        if not self._in_flight and clock.monotonic() - self._finished_at > BUSY_SECONDS:
            self.size_bytes = min(self.size_bytes, MAX_IDLE_BYTES)
            self._rates.clear()
        return self.size_bytes

    def request_bytes(self, parallel: int) -> int:
        """Return the size for one of `parallel` requests, so that all requests together fill the limit."""
        requests = BACKLOG_REQUESTS if self.is_congested else max(parallel, len(self._in_flight) + 1)
        return max(MIN_REQUEST_BYTES, self.current_bytes() // requests)

    @asynccontextmanager
    async def reserve(
        self, size_bytes: int, priority: Callable[[], int] = int, on_wait: Callable[[], None] = lambda: None
    ) -> AsyncIterator[None]:
        """Wait for room, and count the bytes as in flight during the block. The lowest `priority` goes first.

        If a request fails while the member is silent, all waits end, so that all transfers notice that together.
        """
        request = _Request(size_bytes, priority)
        self._waiting.append(request)
        self._admit()
        try:
            if not request.admitted.is_set():
                on_wait()
                await request.admitted.wait()
            sent_at = clock.monotonic()
            finished_before = self._finished_bytes
            try:
                yield
            except BaseException:
                if self._finished_bytes == finished_before and clock.monotonic() - sent_at >= TICK_SECONDS:
                    while self._waiting:
                        self._start(self._waiting[0])
                raise
            self._finished_bytes += size_bytes
            self._finished_at = clock.monotonic()
            if self._finished_at > sent_at:
                self._resize(size_bytes, self._finished_bytes - finished_before, self._finished_at - sent_at)
        finally:
            (self._in_flight if request.admitted.is_set() else self._waiting).remove(request)
            self._admit()

    @property
    def _queue_seconds(self) -> float:
        return max(0.0, min(self._round_trips) - self.idle_seconds)

    @property
    def _is_full(self) -> bool:
        return self._queue_seconds > QUEUE_SECONDS

    @property
    def _in_flight_bytes(self) -> int:
        return sum(request.size_bytes for request in self._in_flight)

    def _resize(self, size_bytes: int, delivered_bytes: int, seconds: float) -> None:
        """Adjust the limit after a request, during whose `seconds` all requests got `delivered_bytes`."""
        self._rates.append(delivered_bytes / seconds)
        idle_seconds = self.idle_seconds

        # Without a queue, a request takes one round trip, or two on a connection that is still in slow start.
        request_seconds = max(idle_seconds, min(seconds - self._queue_seconds, 2 * idle_seconds))
        rate = max(self._rates)

        # The requests of one round trip together add or remove as many bytes as the link carries in `change_seconds`.
        change_seconds = QUEUE_SECONDS - self._queue_seconds
        step_bytes = round(size_bytes * change_seconds / seconds)
        if not self._is_full:
            step_bytes = step_bytes if self._finished_at - self._full_at < BUSY_SECONDS else size_bytes
            max_bytes = min(round(rate * (request_seconds + idle_seconds + BURST_SECONDS)), MAX_BYTES)
            self.size_bytes = max(self.size_bytes, min(self.size_bytes + step_bytes, max_bytes))
        elif 2 * self._in_flight_bytes > self.size_bytes:
            self._full_at = self._finished_at
            min_bytes = max(round(rate * (request_seconds + QUEUE_SECONDS)), MIN_BYTES)
            self.size_bytes = min(self.size_bytes, max(self.size_bytes + step_bytes, min_bytes))

    def _admit(self) -> None:
        """Start the most urgent requests, in their order. Each priority can always have one, so none starves."""
        served = {request.priority() for request in self._in_flight} if self._waiting else set()
        room_bytes = self.size_bytes - self._in_flight_bytes
        for request in sorted(self._waiting, key=lambda request: request.priority()):
            room_bytes -= request.size_bytes
            if room_bytes >= 0 or request.priority() not in served:
                served.add(request.priority())
                self._start(request)

    def _start(self, request: _Request) -> None:
        self._waiting.remove(request)
        self._in_flight.add(request)
        request.admitted.set()
