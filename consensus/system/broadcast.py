"""A notification that wakes every task that is waiting for it."""

from __future__ import annotations

import asyncio


class Broadcast:
    """An event that resets itself. Use it on one event loop."""

    def __init__(self) -> None:
        self._event = asyncio.Event()

    def notify(self) -> None:
        """Wake the tasks that are waiting now."""
        self._event.set()
        self._event.clear()

    async def wait(self, seconds: float | None = None) -> bool:
        """Wait for the next notification. Return False if there was none within `seconds`."""
        try:
            async with asyncio.timeout(seconds):
                return await self._event.wait()
        except TimeoutError:
            return False
