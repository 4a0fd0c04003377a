"""The time for which a busy node may hold a client's request, over all of its waits.

containerd waits 30 s for the headers of a response, and repeats a refused request without a pause. A node therefore
holds a request for most of that time before it refuses it.
"""

from __future__ import annotations

from contextvars import ContextVar

from consensus.system import clock

HOLD_SECONDS = 20.0

_deadline: ContextVar[float | None] = ContextVar("hold_deadline", default=None)


def start_hold() -> None:
    """Start the hold of the request that the current task serves."""
    _deadline.set(clock.monotonic() + HOLD_SECONDS)


def remaining_hold() -> float:
    """Return the seconds for which the current request may still wait. Outside a request, that is HOLD_SECONDS."""
    deadline = _deadline.get()
    return HOLD_SECONDS if deadline is None else max(0.0, deadline - clock.monotonic())
