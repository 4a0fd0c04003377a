"""The only module that reads the system clocks.

Other code calls it, or receives the time or a clock as an argument.
"""

import time


def wall_ms() -> int:
    """Return the milliseconds since the epoch.

    Use it for log timestamps and display, never to measure durations.
    """
    return time.time_ns() // 1_000_000


def wall_ns() -> int:
    """Return the nanoseconds since the epoch, for the timestamps of trace spans."""
    return time.time_ns()


def monotonic() -> float:
    """Return the seconds on a monotonic clock, for durations and deadlines within one boot."""
    return time.monotonic()


def boottime() -> float:
    """Return the seconds on CLOCK_BOOTTIME, which keeps running during suspend. Leases use this clock."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)
