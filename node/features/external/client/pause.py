"""The pause that another registry has asked for with 429. All the requests of a session observe it."""

from __future__ import annotations

import asyncio
import math

from consensus.system import clock
from consensus.system.backoff import Backoff, with_jitter

FIRST_SECONDS = 0.25  # Without Retry-After. It doubles while the registry keeps refusing.
MAX_SECONDS = 8.0


class Pause:
    """The time until which nothing may be sent to one registry."""

    def __init__(self) -> None:
        self._until = -math.inf
        self._backoff = Backoff(FIRST_SECONDS, MAX_SECONDS)

    @property
    def remaining_seconds(self) -> float:
        """The rest of the pause, or 0."""
        return max(0.0, self._until - clock.monotonic())

    def record_refusal(self, retry_seconds: int) -> None:
        """Start or extend the pause after a 429. `retry_seconds` is its Retry-After header, or 0."""
        seconds = float(retry_seconds)
        if not self.remaining_seconds:  # Requests that were in flight together count as one refusal.
            seconds = max(seconds, with_jitter(self._backoff.next_delay()))
        self._until = max(self._until, clock.monotonic() + seconds)

    def record_acceptance(self) -> None:
        """Record any other response."""
        if not self.remaining_seconds:
            self._backoff.reset()

    async def wait(self, deadline: float) -> bool:
        """Wait for the end of the pause. Return False as soon as that is known to be after the monotonic `deadline`."""
        while seconds := self.remaining_seconds:
            if self._until > deadline:
                return False
            await asyncio.sleep(seconds)
        return True
