"""Common moments for the periodic checks of a process, so that an idle one wakes once for all of them.

A tick of an interval is a multiple of it on the event loop's clock. Use intervals that divide each other.
"""

from __future__ import annotations

import asyncio

_RESOLUTION_SECONDS = 0.002  # A timer of the event loop can fire this much before its tick.


def seconds_to_tick(interval_seconds: float) -> float:
    """Return the time until the next tick, which is at most about `interval_seconds`."""
    if interval_seconds <= _RESOLUTION_SECONDS:
        return interval_seconds
    earliest = asyncio.get_running_loop().time() + _RESOLUTION_SECONDS
    return _RESOLUTION_SECONDS + -earliest % interval_seconds


async def next_tick(interval_seconds: float) -> None:
    """Wait until the next tick."""
    await asyncio.sleep(seconds_to_tick(interval_seconds))
