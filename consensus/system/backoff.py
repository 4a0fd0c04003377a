"""Exponential backoff: the only place that computes the delay before a retry.

Callers keep their own loop, because they differ in what they retry and how they wait. A library such as tenacity owns
the loop, reads the system clock and draws from `random`. That does not fit the schedulers that the simulator drives,
which store the time of the next attempt instead of sleeping, or the loops that reset their delay after progress.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from datetime import UTC
from email.utils import parsedate_to_datetime

from consensus.system import clock, entropy

MAX_RETRY_AFTER_SECONDS = 3600  # A wrong header must not stop a sender for days.
_MAX_EXPONENT = 100  # Prevents a floating-point overflow during a long outage.


def backoff_seconds(failures: int, min_seconds: float, max_seconds: float, *, factor: float = 2.0) -> float:
    """Return the delay after `failures` consecutive failures, for callers that store the count themselves.

    The delay is 0 without a failure and `min_seconds` after one. It then grows by `factor` up to `max_seconds`.
    """
    if failures <= 0:
        return 0.0
    exponent = min(failures - 1, _MAX_EXPONENT)
    return min(min_seconds * factor**exponent, max_seconds)


def with_jitter(seconds: float) -> float:
    """Return a random delay between half of `seconds` and `seconds`, so that clients do not retry together."""
    return seconds * (1 + entropy.fraction()) / 2


def retry_after_seconds(headers: Mapping[str, str]) -> int:
    """Return the pause that a response asks for with Retry-After (RFC 9110, section 10.2.3), or 0.

    The result is at most MAX_RETRY_AFTER_SECONDS. A date is compared with the response's own Date header, if it has
    one, so that the two clocks need not agree.
    """
    value = headers.get("Retry-After", "").strip()
    if re.fullmatch(r"[0-9]+(\.[0-9]+)?", value):
        seconds = float(value)
    elif retry_at := _unix_seconds(value):
        now = _unix_seconds(headers.get("Date", "")) or clock.cluster_ms() / 1000
        seconds = max(retry_at - now, 0)
    else:
        return 0
    return math.ceil(min(seconds, MAX_RETRY_AFTER_SECONDS))


def _unix_seconds(http_date: str) -> float | None:
    try:
        time = parsedate_to_datetime(http_date)
        return time.replace(tzinfo=time.tzinfo or UTC).timestamp()  # The obsolete format of asctime has no zone.
    except ValueError, OverflowError:
        return None


class Backoff:
    """The delays of one retry loop. After a failure, the loop sleeps for `next_delay()`."""

    def __init__(self, min_seconds: float, max_seconds: float, *, factor: float = 2.0) -> None:
        self._min_seconds = min_seconds
        self._max_seconds = max_seconds
        self._factor = factor
        self.failures = 0  # Since the last reset.

    def next_delay(self) -> float:
        """Count a failure, and return the seconds to wait before the next attempt."""
        self.failures += 1
        return backoff_seconds(self.failures, self._min_seconds, self._max_seconds, factor=self._factor)

    def reset(self) -> None:
        """Start again from the shortest delay. Call this after a success."""
        self.failures = 0
