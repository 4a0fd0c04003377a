"""Tells a replicator that is hung or dead from one that is busy, with one timer for all the calls that wait for it."""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from typing import Any

from replication.timing import TICK_SECONDS

# Each waiting call extends the limits. It makes the process slower, and would make a fallback more expensive.
SECONDS_PER_CALL = 0.05
MAX_EXTRA_SECONDS = 10.0


class SilenceTimer:
    """The time for which a process has sent no message at all. `ping` asks it for one, and has no deadline.

    The time is counted in steps, as in `consensus.system.timeouts`, and only while a call is waiting.
    """

    def __init__(self, ping: Callable[[], Coroutine[Any, Any, None]]) -> None:
        self._ping = ping
        self._ping_task: asyncio.Task[None] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._timeouts = defaultdict[float, set[asyncio.Timeout]](set)  # By their limit in seconds.
        self._silent_seconds = 0.0
        self._has_responded = False  # In the current step.

    def record_response(self) -> None:
        """Record any message from the process."""
        self._has_responded = True

    @asynccontextmanager
    async def limit(self, seconds: float) -> AsyncIterator[None]:
        """Like `asyncio.timeout`, but expire only once the process has been silent for `seconds`."""
        if self._timer is None:
            self._silent_seconds = 0.0
            self._schedule_check()
        async with asyncio.timeout(None) as timeout:
            self._timeouts[seconds].add(timeout)
            try:
                yield
            finally:
                self._timeouts[seconds].discard(timeout)

    def stop(self) -> None:
        """Stop checking until the next call of `limit`."""
        if self._timer:
            self._timer.cancel()
        if self._ping_task:
            self._ping_task.cancel()
        self._timer = None
        self._ping_task = None

    def _schedule_check(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(TICK_SECONDS, self._check)

    def _check(self) -> None:
        calls = sum(map(len, self._timeouts.values()))
        if not calls:
            self.stop()
            return
        self._schedule_check()
        if self._has_responded:
            self._has_responded = False
            self._silent_seconds = 0.0
            return

        self._silent_seconds += TICK_SECONDS
        if self._ping_task is None or self._ping_task.done():
            self._ping_task = asyncio.create_task(self._ping())

        extra_seconds = min(calls * SECONDS_PER_CALL, MAX_EXTRA_SECONDS)
        for seconds, timeouts in self._timeouts.items():
            while timeouts and self._silent_seconds >= seconds + extra_seconds:
                timeouts.pop().reschedule(0)
