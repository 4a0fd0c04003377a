"""Waits for a condition by polling it: `eventually` in synchronous tests, and `until` in asynchronous ones.

The default timeout is generous, because it only matters when a test fails. Pass `seconds` only if the time limit is
part of what the test proves, or if the wait is known to take longer.
"""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import Callable
from typing import Any

TIMEOUT_SECONDS = 60.0


def eventually(condition: Callable[[], object], seconds: float = TIMEOUT_SECONDS, *, poll_seconds: float = 0.02) -> Any:
    """Call `condition` until it returns a true value, and return that value. Fail the test after `seconds`."""
    __tracebackhide__ = True
    deadline = time.monotonic() + seconds
    while not (result := condition()):
        if time.monotonic() > deadline:
            raise _not_met(condition, seconds)
        time.sleep(poll_seconds)
    return result


async def until(condition: Callable[[], object], seconds: float = TIMEOUT_SECONDS) -> None:
    """Call `condition` until it returns a true value, or an awaitable of one. Fail the test after `seconds`."""
    __tracebackhide__ = True
    try:
        async with asyncio.timeout(seconds) as timeout:
            while True:
                result = condition()
                if await result if inspect.isawaitable(result) else result:
                    return
                await asyncio.sleep(0.005)
    except TimeoutError:
        if timeout.expired():
            raise _not_met(condition, seconds) from None
        raise


def _not_met(condition: Callable[[], object], seconds: float) -> AssertionError:
    try:
        source = inspect.getsource(condition).strip()
    except OSError, TypeError:  # A partial or a built-in function has no source.
        source = repr(condition)
    return AssertionError(f"this condition was not met within {seconds:g} s: {source}")
