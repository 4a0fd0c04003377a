"""The only module that reads the system clocks.

Other code calls it, or receives the time or a clock as an argument. docs/contributing/internals/clocks.md has the
reasons for these rules:

- Take order from the log, and never from a time.
- Use `monotonic` for a deadline that stays in memory.
- Use `cluster_ms` for a time that is stored or sent, and `age_ms` to decide whether such a time is recent.
- Use `wall_ms` only to compare with this machine's own times, such as those of files and of TLS.
"""

import math
import time
from collections.abc import Callable

NEVER_MS = 1 << 62  # A Unix time that is never reached.
MAX_CLOCK_SKEW_MS = 60_000  # Two members' values of `cluster_ms` are assumed to differ by at most this.
TOLERANCE_MS = 20_000  # A clock that is further than this from the majority's time is wrong.
JUMP_SECONDS = 300.0  # A larger change of the clock makes the ages of files unreliable.
SETTLE_SECONDS = 3600.0  # How long a clock that no other member can confirm is distrusted after a jump.

_majority_time: Callable[[], int | None] | None = None


def wall_ms() -> int:
    """Return the milliseconds since the epoch by this machine's clock, which can be wrong and can jump."""
    return time.time_ns() // 1_000_000


def cluster_ms() -> int:
    """Return the milliseconds since the epoch: `wall_ms`, or the majority's time if this machine's clock is wrong.

    The result can still be wrong, and can jump, on a standalone node and if the clocks of a majority are wrong.
    """
    own_ms = wall_ms()
    majority_ms = _majority_time() if _majority_time else None
    if majority_ms is None or abs(own_ms - majority_ms) <= TOLERANCE_MS:
        return own_ms
    return majority_ms


def follow_majority(majority_time: Callable[[], int | None]) -> None:
    """Set this process's source of the majority's time, which returns Unix milliseconds, or None if it is unknown."""
    global _majority_time  # noqa: PLW0603
    _majority_time = majority_time


def is_future(time_ms: float, now_ms: int) -> bool:
    """Return whether the Unix time of something that has happened is so late that it comes from a wrong clock."""
    return time_ms > now_ms + MAX_CLOCK_SKEW_MS


def age_ms(time_ms: float) -> float:
    """Return the milliseconds since a stored value of `cluster_ms`, or infinity if that time is in the future.

    Work that was last done under a fast clock is therefore due as soon as the clock is corrected. Do not use this
    function to delete data, because the real age of such a time is unknown.
    """
    now_ms = cluster_ms()
    return math.inf if is_future(time_ms, now_ms) else max(0, now_ms - time_ms)


class CacheClock:
    """The clock of a cache whose entries depend on the time. It calls `clear` if the time has gone back."""

    def __init__(self, clear: Callable[[], None]) -> None:
        self._clear = clear
        self._last_ms = 0

    def now_ms(self) -> int:
        """Return `cluster_ms`. Call this before each lookup in the cache."""
        now_ms = cluster_ms()
        if now_ms < self._last_ms:
            self._clear()
        self._last_ms = now_ms
        return now_ms


class ClockJumps:
    """Detects that this machine's clock has been set. A jump counts from the first call that sees it."""

    def __init__(self) -> None:
        self._booted_ms = booted_ms()
        self._settled_ms = self._booted_ms
        self._jumped_at = -math.inf

    def steady_seconds(self) -> float:
        """Return the seconds since the clock last jumped by more than JUMP_SECONDS, or infinity if it has not."""
        current_ms = booted_ms()
        if abs(current_ms - self._booted_ms) > 1000 * JUMP_SECONDS:
            self._jumped_at = monotonic()
        self._booted_ms = current_ms
        return monotonic() - self._jumped_at

    def unsettled_seconds(self) -> float:
        """Return how far the clock has been set forward since it was last steady for SETTLE_SECONDS."""
        if self.steady_seconds() >= SETTLE_SECONDS:
            self._settled_ms = booted_ms()
        return (booted_ms() - self._settled_ms) / 1000


def booted_ms() -> int:
    """Return the Unix time at which this machine booted by its own clock. It changes only if the clock is set."""
    return wall_ms() - int(1000 * boottime())


def thread_cpu_seconds() -> float:
    """Return the CPU time that the calling thread has used."""
    return time.thread_time()


def process_cpu_seconds() -> float:
    """Return the CPU time that all threads of this process have used."""
    return time.process_time()


def monotonic() -> float:
    """Return the seconds on a monotonic clock, for durations and deadlines within one boot."""
    return time.monotonic()


def boottime() -> float:
    """Return the seconds on CLOCK_BOOTTIME, which keeps running during suspend. Leases use this clock."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)
