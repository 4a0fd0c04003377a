"""Timeouts for suspecting a store, a process or a member. They leave out the time in which the event loop was late.

Leases, the staleness bound and the expiry of tokens need real time, and must not use these.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any

MIN_STEPS = 6
MIN_STEP_SECONDS = 0.001  # The resolution of the event loop's timers.
MAX_STEP_SECONDS = 0.25
MAX_DELAY_SECONDS = 20.0  # Add this to a timeout in real time that runs within one in steps.


@asynccontextmanager
async def timeout_in_steps(seconds: float, *, after_seconds: float = 0.0) -> AsyncIterator[None]:
    """Like `asyncio.timeout`, but count only the time in which this process could have received an answer.

    The timeout is divided into steps. A delay of the event loop or a pause of the machine uses up only one step,
    however long it is, so the process still has time to read a message that arrived meanwhile. The steps begin
    after `after_seconds` of real time, for an answer that is not due sooner.
    """
    loop = asyncio.get_running_loop()
    steps = max(MIN_STEPS, math.ceil(seconds / MAX_STEP_SECONDS))
    step_seconds = max(MIN_STEP_SECONDS, seconds / steps)
    timer: asyncio.TimerHandle

    def step(remaining_steps: int) -> None:
        nonlocal timer
        if remaining_steps:
            timer = loop.call_later(step_seconds, step, remaining_steps - 1)
        else:
            timeout.reschedule(0)

    async with asyncio.timeout(None) as timeout:
        timer = loop.call_later(after_seconds + step_seconds, step, steps - 1)
        try:
            yield
        finally:
            timer.cancel()


async def wait_in_steps(future: asyncio.Future[Any], seconds: float) -> None:
    """Wait until `future` is done or `timeout_in_steps` has expired. This neither cancels it nor raises its error."""
    with suppress(TimeoutError):
        async with timeout_in_steps(seconds):
            await asyncio.wait([future])


async def wait_for_event(event: asyncio.Event, seconds: float) -> bool:
    """Wait until the event is set or `seconds` of real time have passed, and return whether it is set."""
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await event.wait()
    return event.is_set()
