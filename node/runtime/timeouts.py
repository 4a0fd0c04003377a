"""A timeout for calls between the processes of a node."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

STEPS = 6


@asynccontextmanager
async def timeout_in_steps(seconds: float) -> AsyncIterator[None]:
    """Like `asyncio.timeout`, but tolerate a pause of this process or its machine.

    The timeout is divided into steps. A pause of any length uses up only one step, so the process still has time to
    read a message that arrived during the pause.
    """

    async def expire() -> None:
        for _ in range(STEPS):
            await asyncio.sleep(seconds / STEPS)
        timeout.reschedule(0)

    async with asyncio.timeout(None) as timeout:
        timer = asyncio.create_task(expire())
        try:
            yield
        finally:
            timer.cancel()
