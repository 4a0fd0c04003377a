"""The number of uploads on which a node works at once. Does no I/O."""

from __future__ import annotations

import math

ONE_PUSH = 6  # The layers that Docker and Podman send at once, and a config.
# A whole push starts while fewer uploads than the limit count, so even the least limit lets one push run.
MIN_UPLOADS = 2
INITIAL_FACTOR = 3  # Times the least limit.
MAX_UPLOADS = 1024
MAX_DELAY_SECONDS = 0.01  # Each request of a pull waits about this long for the event loop.
STEP_SECONDS = 0.1
GROWTH_FACTOR = 1.2
SHRINK_FACTOR = 0.8
UNUSED_SECONDS = 10.0  # A limit that has not been reached for this long says nothing about the next burst.


class UploadLimit:
    """A limit that grows while uploads wait and the event loops are on time, and shrinks while they are late."""

    def __init__(self) -> None:
        self._uploads = float(INITIAL_FACTOR * MIN_UPLOADS)
        self._changed_at = -math.inf
        self._reached_at = -math.inf

    @property
    def value(self) -> int:
        """The number of uploads below which another push may start."""
        return int(self._uploads)

    def adjust(self, now: float, delay_seconds: float, gateways: int, *, is_reached: bool) -> None:
        """Take one step, at most every STEP_SECONDS. `is_reached` means that an upload waits only for this limit."""
        least_uploads = max(MIN_UPLOADS, gateways)
        if now - self._reached_at > UNUSED_SECONDS:
            self._uploads = float(INITIAL_FACTOR * least_uploads)
        if not is_reached:
            return

        self._reached_at = now
        if now - self._changed_at < STEP_SECONDS:
            return
        self._changed_at = now
        factor = SHRINK_FACTOR if delay_seconds > MAX_DELAY_SECONDS else GROWTH_FACTOR
        self._uploads = min(MAX_UPLOADS, max(least_uploads, factor * self._uploads))
