"""The time for which a busy node may hold a client's request, over all of its waits.

containerd waits 30 s for the headers of a response, and repeats a refused request without a pause. A node therefore
holds a request for most of that time before it refuses it.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from contextvars import ContextVar

from consensus.system import clock
from consensus.system.fair_queue import FairQueue

HOLD_SECONDS = 20.0
RESPONSE_ROUNDS = 10  # Of the event loop: those before a request's hold starts, and from its end to the response.
SPARE_SECONDS = 5.0  # Those rounds may take this long without shortening the hold.
DELAY_DECAY = 0.8


class Hold:
    """The hold of one request. Tasks that the request starts share it until it ends."""

    __slots__ = ("deadline",)

    def __init__(self) -> None:
        self.deadline: float | None = clock.monotonic() + HOLD_SECONDS

    def end(self) -> None:
        """End the hold, because the request has been answered."""
        self.deadline = None

    def remaining(self) -> float:
        """Return the seconds for which the request may still wait. After its end, that is HOLD_SECONDS."""
        if self.deadline is None:
            return HOLD_SECONDS
        excess_seconds = max(0.0, RESPONSE_ROUNDS * _LoopDelay.seconds - SPARE_SECONDS)
        deadline = self.deadline - min(excess_seconds, HOLD_SECONDS / 2)
        return max(0.0, deadline - clock.monotonic())


class _LoopDelay:
    """The longest recent delay of this process's event loop."""

    seconds = 0.0


_current: ContextVar[Hold | None] = ContextVar("hold", default=None)


def record_loop_delay(seconds: float) -> None:
    """Record a sample of the event loop's delay. Holds end earlier while it is late, so that responses are in time."""
    _LoopDelay.seconds = max(seconds, DELAY_DECAY * _LoopDelay.seconds)


def start_hold(earlier: Hold | None = None) -> Hold:
    """Start the hold of the request that the current task serves, or continue one from before that task."""
    hold = earlier or Hold()
    _current.set(hold)
    return hold


def current_hold() -> Hold:
    """Return the hold of the current request. Outside a request, return a new one."""
    return _current.get() or Hold()


def restart_hold() -> None:
    """Start the current request's hold again. Clients count their timeout from the end of the request's body."""
    hold = _current.get()
    if hold and hold.deadline is not None:
        hold.deadline = clock.monotonic() + HOLD_SECONDS


def is_held_request() -> bool:
    """Return whether the current task works for a request that has a hold."""
    hold = _current.get()
    return hold is not None and hold.deadline is not None


def remaining_hold() -> float:
    """Return the seconds for which the current request may still wait. Outside a request, that is HOLD_SECONDS."""
    hold = _current.get()
    return hold.remaining() if hold else HOLD_SECONDS


@asynccontextmanager
async def turn_within_hold(queue: FairQueue, share: str, refusal: Exception) -> AsyncIterator[None]:
    """Have one unit of the queue during the block. Raise `refusal` if the turn does not come within the hold.

    The server's limit on connections bounds the number of waiting requests.
    """
    if not await queue.acquire(share, seconds=remaining_hold()):
        raise refusal
    try:
        yield
    finally:
        queue.release(share)
