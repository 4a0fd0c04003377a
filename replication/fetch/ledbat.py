"""Delay-based congestion control for the transfers from a distant store that have no bandwidth limit.

TCP sends until the queue at the bottleneck link is full, and many connections with BBR keep sending while most packets
are lost. The log shares that link. A node therefore limits the bytes that it has requested from a store, and lowers the
limit when the response latency is above the best observed latency. Delay caused by a busy node counts too.

Background traffic uses spare capacity only. This is LEDBAT (RFC 6817), driven by the receiver (as in RFC 9840). It
reacts to the queue itself, so it also yields to the pulls of other members. Transfers that a client waits for have a
window of their own, which starts larger and tolerates a longer queue.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import NamedTuple

from consensus.system import clock

TARGET_SECONDS = 0.02  # The target queueing delay of background traffic.
PULL_TARGET_SECONDS = 0.1  # The target queueing delay of pulls.
FULL_LINK_SECONDS = 0.05  # A longer queueing delay shows that the link is full.
SLICES_PER_WINDOW = 16
CONGESTED_SLICES_PER_WINDOW = 4  # More requests would deliver no more, and each costs CPU time on both sides.
MIN_SLICE_BYTES = 32 * 1024
MAX_SLICE_BYTES = 1024 * 1024
MIN_WINDOW_BYTES = 8 * MIN_SLICE_BYTES  # Background traffic starts with this, and gets less only on a full link.
MAX_WINDOW_BYTES = 32 * MAX_SLICE_BYTES
FULL_LINK_WINDOW_BYTES = 2 * MIN_SLICE_BYTES  # It progresses even then.
STRIPES_PER_WINDOW = 32
MIN_PULL_WINDOW_BYTES = 4 * MIN_SLICE_BYTES
FIRST_PULL_WINDOW_BYTES = 1280 * 1024  # A small image fits, and a link of 10 Mbit/s carries it in a second.
IDLE_PULL_WINDOW_BYTES = 4 * 1024 * 1024  # The largest window after a pause, in which the link may have changed.
MAX_PULL_WINDOW_BYTES = 128 * MAX_SLICE_BYTES

_GAIN = 0.16  # The largest fraction by which the window grows in one round trip, after slow start.
_MAX_DECREASE = 4.0  # The largest decrease, as a multiple of _GAIN. It halves the window in one round trip.
_FILTER_SAMPLES = 4  # The minimum of this many samples is used, to filter out handshakes and cold disk reads.
_RATE_SAMPLES = 8  # The maximum of this many samples is used, to filter out retransmissions.
_BURST_SECONDS = 0.4  # Limits the growth of a pull window, and so the time for which it can overload a link.
_IDLE_SECONDS = 5.0
_SILENT_SECONDS = 1.0
_PERIOD_MS = 300_000


class PathDelay:
    """The response latencies of one store, which all of its windows share. Does no I/O.

    A path can get longer, so the base latency is measured again in every period. Periods are aligned to the wall clock,
    so that all nodes that share a link restart together with small windows. Otherwise each node would mistake the queue
    caused by the others for path latency.
    """

    def __init__(self) -> None:
        self.period = -1
        self.base_seconds = math.inf
        self._latencies: deque[float] = deque(maxlen=_FILTER_SAMPLES)

    @property
    def queueing_seconds(self) -> float:
        """The time that the latest responses have spent in queues, or 0 before the first one."""
        return min(self._latencies) - self.base_seconds if self._latencies else 0.0

    def record(self, latency: float, wall_ms: int) -> None:
        """Record the seconds from a request to the start of its response."""
        if wall_ms // _PERIOD_MS != self.period:
            self.period = wall_ms // _PERIOD_MS
            self.base_seconds = math.inf
        self._latencies.append(latency)
        self.base_seconds = min(self.base_seconds, latency)


class Window:
    """A limit of `size_bytes` on `in_flight_bytes`. The caller keeps that and `finished_bytes` up to date."""

    def __init__(self, size_bytes: int, path: PathDelay | None) -> None:
        self.size_bytes = size_bytes
        self.in_flight_bytes = 0
        self.finished_bytes = 0
        self._path = path or PathDelay()
        self._period = -1

    @property
    def slice_bytes(self) -> int:
        """The size that a request should have at the moment."""
        return max(MIN_SLICE_BYTES, min(self.size_bytes // SLICES_PER_WINDOW, MAX_SLICE_BYTES))

    @property
    def has_long_queue(self) -> bool:
        """Whether the latest responses were delayed by a full link or a busy node."""
        return self._path.queueing_seconds > FULL_LINK_SECONDS

    def has_room(self, count: int) -> bool:
        """Return whether a request for `count` bytes may be sent now."""
        return not self.in_flight_bytes or self.in_flight_bytes + count <= self.size_bytes

    def on_request(self, now: float) -> None:
        """Adjust the window before the size of a request is chosen."""

    def on_response(self, count: int, sent_at: float, now: float, wall_ms: int) -> None:
        """Adjust the window when the response to a request for `count` bytes starts to arrive."""

    def on_finished(self, count: int, total_bytes: int, sent_at: float, now: float) -> None:
        """Adjust the window when a request for `count` bytes ends. All requests got `total_bytes` in its time."""


class LedbatWindow(Window):
    """The window for the background traffic from one store to this node. Does no I/O.

    During slow start, which ends once a queue has lasted for a round trip, the window can double in each round trip.
    """

    def __init__(self, path: PathDelay | None = None) -> None:
        super().__init__(MIN_WINDOW_BYTES, path)
        self._is_slow_start = True
        self._queueing_since = math.inf

    def on_response(self, count: int, sent_at: float, now: float, wall_ms: int) -> None:
        """Move the window towards the target. If it is mostly unused it never grows, for lack of evidence."""
        self._path.record(now - sent_at, wall_ms)
        if self._path.period != self._period:
            self.size_bytes = min(self.size_bytes, MIN_WINDOW_BYTES)
            self._period = self._path.period
            self._is_slow_start = True

        queueing_delay = self._path.queueing_seconds
        self._queueing_since = min(self._queueing_since, now) if queueing_delay > TARGET_SECONDS else math.inf
        if now - self._queueing_since > self._path.base_seconds:
            self._is_slow_start = False

        wanted_bytes = self.size_bytes + round(count * self._gain(queueing_delay))
        is_link_full = queueing_delay > FULL_LINK_SECONDS
        min_bytes = FULL_LINK_WINDOW_BYTES if is_link_full else min(self.size_bytes, MIN_WINDOW_BYTES)
        self.size_bytes = max(min_bytes, min(wanted_bytes, MAX_WINDOW_BYTES))

    def _gain(self, queueing_delay: float) -> float:
        """Return the bytes by which the window changes for each byte of a response."""
        # Scale by the base latency, because a long path would otherwise overshoot.
        off_target = (TARGET_SECONDS - queueing_delay) / max(TARGET_SECONDS, self._path.base_seconds / 8)
        if off_target <= 0:
            return _GAIN * max(off_target, -_MAX_DECREASE)
        if 2 * self.in_flight_bytes <= self.size_bytes:
            return 0.0
        return 1.0 if self._is_slow_start else _GAIN * off_target


class PullWindow(Window):
    """The window for the transfers from one store that clients wait for. Does no I/O.

    It doubles in each round trip until the link is full. The measured rate is then the link's capacity, so the window
    goes straight to the size that leaves a queue of PULL_TARGET_SECONDS. LEDBAT's gradual decrease would overload a
    thin link for longer than the log can wait. A low rate alone, as with packet loss, never shrinks the window.
    """

    def __init__(self, path: PathDelay | None = None) -> None:
        super().__init__(FIRST_PULL_WINDOW_BYTES, path)
        self._rates: deque[float] = deque(maxlen=_RATE_SAMPLES)
        self._used_at = -math.inf
        self._is_link_full = False

    def on_request(self, now: float) -> None:
        """Limit the window after a pause."""
        if not self.in_flight_bytes and now - self._used_at > _IDLE_SECONDS:
            self.size_bytes = min(self.size_bytes, IDLE_PULL_WINDOW_BYTES)
            self._rates.clear()
            self._period = -1

    def on_response(self, count: int, sent_at: float, now: float, wall_ms: int) -> None:
        """Record the latency. In a new period, let the queue of a full link empty, to measure the base latency."""
        is_new_period = self._period not in (-1, wall_ms // _PERIOD_MS)
        if is_new_period and self._is_link_full:
            self.size_bytes = max(MIN_PULL_WINDOW_BYTES, self.size_bytes // 8)
        self._path.record(now - sent_at, wall_ms)
        self._period = self._path.period

    def on_finished(self, count: int, total_bytes: int, sent_at: float, now: float) -> None:
        """Fit the window to a full link, or else let it grow."""
        self._used_at = now
        self._rates.append(total_bytes / (now - sent_at))
        rate = max(self._rates)
        queueing_delay = self._path.queueing_seconds
        self._is_link_full = queueing_delay > FULL_LINK_SECONDS

        # Without a queue, a request takes one round trip, or two on a connection that is still in slow start.
        base_seconds = self._path.base_seconds
        request_seconds = max(base_seconds, min(now - sent_at - queueing_delay, 2 * base_seconds))
        queue_seconds = PULL_TARGET_SECONDS if self._is_link_full else base_seconds + _BURST_SECONDS
        wanted_bytes = round(rate * (request_seconds + queue_seconds))

        is_mostly_used = 2 * self.in_flight_bytes > self.size_bytes
        if wanted_bytes > self.size_bytes:
            self.size_bytes = min(wanted_bytes, self.size_bytes + count, MAX_PULL_WINDOW_BYTES)
        elif queueing_delay > PULL_TARGET_SECONDS and is_mostly_used:
            self.size_bytes = max(wanted_bytes, MIN_PULL_WINDOW_BYTES)


class _WaitingRequest(NamedTuple):
    size_bytes: int
    is_urgent: Callable[[], bool]
    admitted: asyncio.Event


class LedbatQueue:
    """Admits the requests to one store in their order, as its `window` has room. Use one event loop."""

    def __init__(self, window: Window) -> None:
        self.window = window
        self._waiting: list[_WaitingRequest] = []
        self._request_count = 0  # Waiting or in flight.

    def share_bytes(self, own_requests: int, stripe_count: int = 1) -> int:
        """Return the size for one of a transfer's `own_requests`, so that all requests together fill the window."""
        self.window.on_request(clock.monotonic())
        if stripe_count > 1:
            return max(MIN_SLICE_BYTES, self.window.size_bytes * stripe_count // STRIPES_PER_WINDOW)
        requests = self._request_count + 1
        if self.is_congested:
            requests = min(requests, CONGESTED_SLICES_PER_WINDOW)
        return max(MIN_SLICE_BYTES, self.window.size_bytes // max(own_requests, requests))

    @property
    def is_congested(self) -> bool:
        """Whether several requests share a path with a long queue. A lone request may follow a pause."""
        return self._request_count > 1 and self.window.has_long_queue

    def must_wait(self, count: int) -> bool:
        """Return whether a request for `count` bytes would have to wait."""
        return bool(self._waiting) or not self.window.has_room(count)

    @asynccontextmanager
    async def reserve(
        self, count: int, is_urgent: Callable[[], bool] = lambda: False
    ) -> AsyncIterator[Callable[[], None]]:
        """Wait until `count` bytes may be requested, and count them as in flight during the block.

        The block sends the request, and calls the yielded function when the response starts to arrive. The wait ends
        early if `is_urgent` returns True during `admit`. It also ends if a request fails while the store is silent,
        so that all transfers notice the failure together.
        """
        request = _WaitingRequest(count, is_urgent, asyncio.Event())
        self._waiting.append(request)
        self._request_count += 1
        self.admit()

        def on_response() -> None:
            self.window.on_response(count, sent_at, clock.monotonic(), clock.wall_ms())
            self.admit()

        try:
            await request.admitted.wait()
            sent_at = clock.monotonic()
            finished_before = self.window.finished_bytes
            try:
                yield on_response
            except BaseException:
                if self.window.finished_bytes == finished_before and clock.monotonic() - sent_at >= _SILENT_SECONDS:
                    self.admit(everything=True)
                raise
            self._record_finished(count, sent_at, finished_before)
        finally:
            self._request_count -= 1
            if request.admitted.is_set():
                self.window.in_flight_bytes -= count
            else:
                self._waiting.remove(request)
            self.admit()

    def _record_finished(self, count: int, sent_at: float, finished_before: int) -> None:
        now = clock.monotonic()
        self.window.finished_bytes += count
        if now > sent_at:
            self.window.on_finished(count, self.window.finished_bytes - finished_before, sent_at, now)

    def admit(self, *, everything: bool = False) -> None:
        """Admit the oldest requests for which the window has room, and all that have become urgent."""
        remaining: list[_WaitingRequest] = []
        for request in self._waiting:
            is_next = not remaining and self.window.has_room(request.size_bytes)
            if everything or is_next or request.is_urgent():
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
