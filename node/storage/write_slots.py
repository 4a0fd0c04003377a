"""The limit on the writes of single chunks, which uploads make while memory is low."""

from __future__ import annotations

import asyncio
import heapq
import itertools
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager


class WriteSlots:
    """A semaphore that serves the oldest upload first, so that uploads finish one after another and free memory."""

    def __init__(self, count: int) -> None:
        self._free = count
        self._numbers = itertools.count()
        self._waiters: list[tuple[float, int, asyncio.Future[None]]] = []

    @asynccontextmanager
    async def slot(self, started_at: float) -> AsyncIterator[None]:
        """Hold a slot during the block, for an upload whose request began at this time."""
        if self._free:
            self._free -= 1
        else:
            await self._wait(started_at)
        try:
            yield
        finally:
            self._release()

    async def _wait(self, started_at: float) -> None:
        granted = asyncio.get_running_loop().create_future()
        heapq.heappush(self._waiters, (started_at, next(self._numbers), granted))
        try:
            await granted
        except asyncio.CancelledError:
            if not granted.cancelled():
                self._release()
            raise

    def _release(self) -> None:
        while self._waiters:
            _, _, granted = heapq.heappop(self._waiters)
            if not granted.cancelled():
                granted.set_result(None)
                return
        self._free += 1
