"""Estimates the time needed to fetch the remaining backlog at the current rate. Does no I/O.

The rate counts only completely stored blobs, so it includes every cause of delay: client traffic, bandwidth limits and
slow links. The estimate simply extrapolates the last few minutes. There is no estimate while nothing is being stored.
"""

from replication.fetch.stats import RateMeter

RATE_WINDOW_SECONDS = 600.0
MIN_WINDOW_SECONDS = 10.0  # No estimate is made from a shorter measurement.


class EtaEstimator:
    """The backlog ETA of one region. `now` must come from a monotonic clock."""

    def __init__(self, now: float) -> None:
        self._meter = RateMeter(now, seconds=RATE_WINDOW_SECONDS)
        self._fetched_bytes = 0
        # The missing bytes, and the bytes fetched before they were counted.
        self._last_count: tuple[int, int] | None = None

    def sample(self, now: float, fetched_bytes: int, *, is_done: bool) -> None:
        """Record the total bytes fetched so far, once a second. `is_done` resets the estimate."""
        if is_done:
            self._meter = RateMeter(now, fetched_bytes, seconds=RATE_WINDOW_SECONDS)
            self._last_count = None
        self._meter.sample(now, fetched_bytes)
        self._fetched_bytes = fetched_bytes

    def record_count(self, missing_bytes: int, fetched_before: int) -> None:
        """Record a count of all missing bytes, which started when `fetched_before` bytes had been fetched."""
        self._last_count = missing_bytes, fetched_before

    @property
    def remaining_bytes(self) -> int | None:
        """The bytes that are still missing, based on the last count, or None if there is no count."""
        if self._last_count is None:
            return None
        missing_bytes, fetched_before = self._last_count
        return max(0, missing_bytes - (self._fetched_bytes - fetched_before))

    def eta_seconds(self, remaining_bytes: int) -> float | None:
        """Return the time needed to fetch `remaining_bytes`, or None if it cannot be estimated."""
        if not remaining_bytes:
            return 0.0
        has_rate = self._meter.seconds >= MIN_WINDOW_SECONDS and self._meter.rate > 0
        return remaining_bytes / self._meter.rate if has_rate else None
