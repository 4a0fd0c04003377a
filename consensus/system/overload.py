"""Overload: its detection, and the limits that keep the throughput up during it.

A process lacks CPU time if the kernel keeps it waiting. It then sends fewer and larger batches to the other members
(`batch_seconds`). Whatever the bottleneck is, `ConcurrencyLimit` keeps the work in progress below the timeouts.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from pathlib import Path

SAMPLE_SECONDS = 1.0
MAX_WAITING_SHARE = 0.25  # A thread that waits for a CPU for more than this share of a sample is overloaded.
CALM_SECONDS = 5.0  # The overload has ended after this long without such a sample.

BATCH_SECONDS_PER_PEER = 0.01
MAX_BATCH_SECONDS = 0.1  # Well below the lag at which a member loses its read lease.

INITIAL_CONCURRENCY = 48
MIN_CONCURRENCY = 2  # The cluster has this many proposals in flight for each of its members.
FAST_SECONDS = 0.6  # Longer than a write across the world takes.
SLOW_SECONDS = 1.2
# Over slow links, an operation is slow only if it takes SLOW_FACTOR times as long as without load, or MAX_SLOW_SECONDS.
SLOW_FACTOR = 1.5
MAX_SLOW_SECONDS = 3.0
FAST_FACTOR = 1.1  # An operation is also fast if it takes less than this multiple of the time without load.
UNLOADED_SAMPLES = 8
DECREASE_FACTOR = 0.7
MIN_DECREASE_FACTOR = 0.25


def cpu_wait_seconds() -> float:
    """Return the total time that the main thread has waited for a CPU, or 0 if the kernel does not report it."""
    try:
        return int(Path("/proc/self/schedstat").read_bytes().split()[1]) / 1e9
    except OSError:
        return 0.0


def batch_seconds(peers: int) -> float:
    """Return the time that an overloaded member leaves between two batches, each of which reaches `peers` members."""
    return min(MAX_BATCH_SECONDS, peers * BATCH_SECONDS_PER_PEER)


class OverloadDetector:
    """Decides whether the process is overloaded. `waited_seconds` returns a total, as `cpu_wait_seconds` does."""

    def __init__(self, now: float, waited_seconds: Callable[[], float] = cpu_wait_seconds) -> None:
        self._read = waited_seconds
        self._sampled_at = now
        self._waited_seconds = waited_seconds()
        self._overloaded_at = -math.inf

    def is_overloaded(self, now: float) -> bool:
        """Return whether the process has lacked CPU time within CALM_SECONDS. Call this at least once per second."""
        elapsed_seconds = now - self._sampled_at
        if elapsed_seconds >= SAMPLE_SECONDS:
            waited_seconds = self._read()
            if waited_seconds - self._waited_seconds > MAX_WAITING_SHARE * elapsed_seconds:
                self._overloaded_at = now
            self._sampled_at = now
            self._waited_seconds = waited_seconds
        return now - self._overloaded_at < CALM_SECONDS


class ConcurrencyLimit:
    """A limit on concurrent operations that follows their latency, like TCP's congestion window (RFC 5681).

    While the limit is in use, it doubles with each round of fast operations, and grows by one with each round of other
    operations that are not slow. It shrinks once for each round of slow operations, in proportion to their latency.
    Latency that remains at the smallest concurrency does not count as slow, because a lower limit would not reduce it.
    """

    def __init__(self, maximum: int) -> None:
        self._maximum = maximum
        self._limit = float(min(INITIAL_CONCURRENCY, maximum))
        self._decreased_at = -math.inf
        self._unloaded_seconds = deque([0.0], maxlen=UNLOADED_SAMPLES)  # The latest latencies at a low concurrency.

    @property
    def value(self) -> int:
        """The number of operations that may be in progress."""
        return int(self._limit)

    def record(
        self, started_at: float, now: float, concurrency: int, *, is_overloaded: bool = False, wan_seconds: float = 0.0
    ) -> None:
        """Record an operation that has ended. `concurrency` is the number in progress at its start or its end.

        If the process lacks CPU time (`is_overloaded`), even a single operation is delayed by those of other members.
        Its latency then does not count as that without load. `wan_seconds` of the latency are known to be distance.
        """
        seconds = max(0.0, now - started_at - wan_seconds)
        if concurrency <= MIN_CONCURRENCY and not is_overloaded:
            self._unloaded_seconds.append(seconds)

        unloaded_seconds = min(self._unloaded_seconds)
        fast_seconds = max(FAST_SECONDS, FAST_FACTOR * unloaded_seconds)
        slow_seconds = max(SLOW_SECONDS, min(MAX_SLOW_SECONDS, SLOW_FACTOR * unloaded_seconds))
        if seconds > slow_seconds:
            # A few operations can be slow only for another reason, such as a change of the leader.
            if concurrency > MIN_CONCURRENCY and started_at > self._decreased_at:
                self._decreased_at = now
                factor = max(MIN_DECREASE_FACTOR, min(DECREASE_FACTOR, slow_seconds / seconds))
                self._limit = max(MIN_CONCURRENCY, factor * min(self._limit, 2 * concurrency))
        elif 3 * concurrency >= self._limit:
            increase = 1 if seconds < fast_seconds else 1 / self._limit
            self._limit = min(self._maximum, self._limit + increase)
