"""Delay-based congestion control for background traffic that has no bandwidth limit.

TCP sends until the queue at the bottleneck link is full, which delays every pull that shares the link. To use spare
capacity only, a node has fewer bytes in flight when the response latency is above the best observed latency, and more
when it is not. This is LEDBAT (RFC 6817), driven by the receiver (as in RFC 9840). It reacts to the queue itself, so it
also yields to the pulls of other members. Delay caused by a busy node is treated as queueing delay too.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import NamedTuple

from consensus.system import clock

TARGET_SECONDS = 0.02  # The target queueing delay.
SLICES_PER_WINDOW = 16
MIN_SLICE_BYTES = 32 * 1024
MAX_SLICE_BYTES = 1024 * 1024
MIN_WINDOW_BYTES = 8 * MIN_SLICE_BYTES  # Background traffic progresses even on a saturated link.
MAX_WINDOW_BYTES = 32 * MAX_SLICE_BYTES

_GAIN = 0.16  # The largest fraction by which the window grows in one round trip, after slow start.
_MAX_DECREASE = 4.0  # The largest decrease, as a multiple of _GAIN. It halves the window in one round trip.
_FILTER_SAMPLES = 4  # The minimum of this many samples is used, to filter out handshakes and cold disk reads.
_PERIOD_MS = 300_000


class LedbatWindow:
    """The LEDBAT state for the path from one store to this node. Does no I/O.

    `size_bytes` limits `in_flight_bytes`, which the caller keeps up to date. During slow start, which ends once a queue
    has lasted for a round trip, the window can double in each round trip.

    A path can get longer, so the base latency is measured again in every period. Periods are aligned to the wall clock,
    so that all nodes that share a link restart together with small windows. Otherwise each node would mistake the queue
    caused by the others for path latency.
    """

    def __init__(self) -> None:
        self.size_bytes = MIN_WINDOW_BYTES
        self.in_flight_bytes = 0
        self._latencies: deque[float] = deque(maxlen=_FILTER_SAMPLES)
        self._base_latency = math.inf
        self._period = -1
        self._is_slow_start = True
        self._queueing_since = math.inf

    @property
    def slice_bytes(self) -> int:
        """The size that a request should have at the moment."""
        return max(MIN_SLICE_BYTES, min(self.size_bytes // SLICES_PER_WINDOW, MAX_SLICE_BYTES))

    def has_room(self, count: int) -> bool:
        """Return whether a request for `count` bytes may be sent now."""
        return not self.in_flight_bytes or self.in_flight_bytes + count <= self.size_bytes

    def on_response(self, count: int, sent_at: float, now: float, wall_ms: int) -> None:
        """Adjust the window when the response to a request for `count` bytes starts to arrive.

        A window that is mostly unused never grows, because its requests are no evidence of spare capacity.
        """
        if wall_ms // _PERIOD_MS != self._period:
            self.size_bytes = MIN_WINDOW_BYTES
            self._base_latency = math.inf
            self._period = wall_ms // _PERIOD_MS
            self._is_slow_start = True

        latency = now - sent_at
        self._latencies.append(latency)
        self._base_latency = min(self._base_latency, latency)
        queueing_delay = min(self._latencies) - self._base_latency

        self._queueing_since = min(self._queueing_since, now) if queueing_delay > TARGET_SECONDS else math.inf
        if now - self._queueing_since > self._base_latency:
            self._is_slow_start = False

        wanted_bytes = self.size_bytes + round(count * self._gain(queueing_delay))
        self.size_bytes = max(MIN_WINDOW_BYTES, min(wanted_bytes, MAX_WINDOW_BYTES))

    def _gain(self, queueing_delay: float) -> float:
        """Return the bytes by which the window changes for each byte of a response."""
        # Scale by the base latency, because a long path would otherwise overshoot.
        off_target = (TARGET_SECONDS - queueing_delay) / max(TARGET_SECONDS, self._base_latency / 8)
        if off_target <= 0:
            return _GAIN * max(off_target, -_MAX_DECREASE)
        if 2 * self.in_flight_bytes <= self.size_bytes:
            return 0.0
        return 1.0 if self._is_slow_start else _GAIN * off_target


class _WaitingRequest(NamedTuple):
    size_bytes: int
    is_urgent: Callable[[], bool]
    admitted: asyncio.Event


class LedbatQueue:
    """Admits the background requests to one store in their order, as its `window` has room. Use one event loop."""

    def __init__(self) -> None:
        self.window = LedbatWindow()
        self._waiting: list[_WaitingRequest] = []

    def must_wait(self, count: int) -> bool:
        """Return whether a request for `count` bytes would have to wait."""
        return bool(self._waiting) or not self.window.has_room(count)

    @asynccontextmanager
    async def reserve(
        self, count: int, is_urgent: Callable[[], bool] = lambda: False
    ) -> AsyncIterator[Callable[[], None]]:
        """Wait until `count` bytes may be requested, and count them as in flight during the block.

        The block sends the request, and calls the yielded function when the response starts to arrive. The wait ends
        early if `is_urgent` returns True during `admit`.
        """
        request = _WaitingRequest(count, is_urgent, asyncio.Event())
        self._waiting.append(request)
        self.admit()

        def on_response() -> None:
            self.window.on_response(count, sent_at, clock.monotonic(), clock.wall_ms())
            self.admit()

        try:
            await request.admitted.wait()
            sent_at = clock.monotonic()
            yield on_response
        finally:
            if request.admitted.is_set():
                self.window.in_flight_bytes -= count
            else:
                self._waiting.remove(request)
            self.admit()

    def admit(self) -> None:
        """Admit the oldest requests for which the window has room, and all that have become urgent."""
        remaining: list[_WaitingRequest] = []
        for request in self._waiting:
            is_next = not remaining and self.window.has_room(request.size_bytes)
            if is_next or request.is_urgent():
                self.window.in_flight_bytes += request.size_bytes
                request.admitted.set()
            else:
                remaining.append(request)
        self._waiting = remaining


def span_bytes(size_bytes: int) -> int:
    """Return a span size, a power of two, that lets even a small blob use several parallel requests.

    This holds however small the slices are.
    """
    return max(2 * MIN_SLICE_BYTES, 1 << (size_bytes // SLICES_PER_WINDOW).bit_length())
