"""Loops whose duration a client can influence, such as access checks of many names, on a shared event loop."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from weakref import WeakKeyDictionary

from consensus.system import clock
from consensus.system.fair_queue import FairQueue

SLICE_SECONDS = 0.002


_turns = WeakKeyDictionary[asyncio.AbstractEventLoop, FairQueue]()


async def in_slices[T](items: Iterable[T], share: str) -> AsyncIterator[T]:
    """Yield the items, and let other tasks run whenever the loop over them has taken SLICE_SECONDS.

    Only one paused loop continues in each round of the event loop, and the shares take turns. Other requests therefore
    wait for one slice, however many loops there are. Do not use this inside a read transaction.
    """
    deadline = clock.monotonic() + SLICE_SECONDS
    for item in items:
        if clock.monotonic() > deadline:
            await _wait_for_turn(share)
            deadline = clock.monotonic() + SLICE_SECONDS
        yield item


async def _wait_for_turn(share: str) -> None:
    loop = asyncio.get_running_loop()
    if loop not in _turns:
        _turns[loop] = FairQueue(1)
    async with _turns[loop].turn(share):
        await asyncio.sleep(0)
