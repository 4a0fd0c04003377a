"""The work that a gateway has waiting for one slower part, such as the log or the member that takes second copies."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager

from consensus.system import clock

DRAIN_SECONDS = 1.5  # Several round trips across the world.
MIN_ITEMS = 16
MAX_COUNTED_SECONDS = 10.0  # An older item waits for a slow link or a failed member, and must not block other pushes.


class Backlog:
    """Counts open items. It is full if they would need more than DRAIN_SECONDS at the recent rate (Little's law)."""

    def __init__(self) -> None:
        self._opened_at: dict[object, float] = {}  # The oldest item is first.
        self._closed_at = deque[float]()

    @contextmanager
    def item(self) -> Iterator[None]:
        """Count one item for the duration of the block."""
        key = object()
        self._opened_at[key] = clock.monotonic()
        try:
            yield
        finally:
            self._opened_at.pop(key, None)
            self._closed_at.append(clock.monotonic())
            self._forget_old()

    def is_full(self) -> bool:
        """Return whether uploads that would add to this backlog must wait."""
        if len(self._opened_at) <= MIN_ITEMS:
            return False
        self._forget_old()
        return len(self._opened_at) > max(MIN_ITEMS, len(self._closed_at))

    def _forget_old(self) -> None:
        now = clock.monotonic()
        while self._closed_at and self._closed_at[0] < now - DRAIN_SECONDS:
            self._closed_at.popleft()

        while self._opened_at:
            key, opened_at = next(iter(self._opened_at.items()))
            if opened_at >= now - MAX_COUNTED_SECONDS:
                break
            del self._opened_at[key]
