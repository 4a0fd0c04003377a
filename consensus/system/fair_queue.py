"""A semaphore that divides its capacity between shares, in the manner of Kubernetes API Priority and Fairness.

A share may hold at most twice as much as is free. One share alone can thus borrow two thirds of the capacity, and a few
busy shares always leave room for another one. This is the dynamic threshold of Choudhury and Hahne (1998). Waiting
shares take turns, and the requests of one share are served in order.
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import NamedTuple

BORROWING_FACTOR = 2


class _Waiter(NamedTuple):
    cost: int
    admitted: asyncio.Future[None]


class FairQueue:
    """A capacity in any unit, for use from one event loop.

    `share_limit` is a further limit on each share, and may be changed at any time. A share that holds nothing is
    admitted at any cost while some capacity is free. The caller must bound the number of waiting requests.
    """

    def __init__(self, capacity: int, share_limit: int | None = None) -> None:
        self.share_limit = share_limit or capacity
        self._capacity = capacity
        self._used = 0
        self._held = Counter[str]()
        self._waiting: dict[str, deque[_Waiter]] = {}  # In the order of their turns.

    @property
    def used(self) -> int:
        """The capacity that all shares hold together."""
        return self._used

    def resize(self, capacity: int) -> None:
        """Change the capacity. If more than that is held, requests wait until enough has been released."""
        self._capacity = capacity
        self._admit_waiters()

    def waiting(self, share: str) -> int:
        """Return the number of the share's requests that are waiting."""
        return len(self._waiting.get(share, ()))

    def try_acquire(self, share: str, cost: int = 1) -> bool:
        """Acquire capacity if that needs no waiting, and return whether it was acquired."""
        if share in self._waiting or not self._fits(share, cost):
            return False
        self._take(share, cost)
        return True

    async def acquire(self, share: str, cost: int = 1, seconds: float | None = None) -> bool:
        """Wait for the share's turn and acquire capacity. Return False if that takes longer than `seconds`."""
        if self.try_acquire(share, cost):
            return True

        waiter = _Waiter(cost, asyncio.get_running_loop().create_future())
        self._waiting.setdefault(share, deque()).append(waiter)
        try:
            await asyncio.wait([waiter.admitted], timeout=seconds)
        except asyncio.CancelledError:
            self._withdraw(share, waiter)
            raise

        if waiter.admitted.done():
            return True
        self._withdraw(share, waiter)
        return False

    def release(self, share: str, cost: int = 1) -> None:
        """Return capacity that the share has acquired."""
        self._take(share, -cost)
        self._admit_waiters()

    @asynccontextmanager
    async def turn(self, share: str) -> AsyncIterator[None]:
        """Hold one unit for the duration of the block. This waits without a time limit."""
        await self.acquire(share)
        try:
            yield
        finally:
            self.release(share)

    def _fits(self, share: str, cost: int) -> bool:
        free = self._capacity - self._used
        if share not in self._held:
            return free > 0
        return cost <= free and self._held[share] + cost <= min(self.share_limit, BORROWING_FACTOR * free)

    def _take(self, share: str, cost: int) -> None:
        self._used += cost
        self._held[share] += cost
        if not self._held[share]:
            del self._held[share]

    def _admit_waiters(self) -> None:
        while self._used < self._capacity:
            ready = (share for share, waiters in self._waiting.items() if self._fits(share, waiters[0].cost))
            share = next(ready, None)
            if share is None:
                return

            waiters = self._waiting.pop(share)
            waiter = waiters.popleft()
            if waiters:
                self._waiting[share] = waiters
            self._take(share, waiter.cost)
            waiter.admitted.set_result(None)

    def _withdraw(self, share: str, waiter: _Waiter) -> None:
        if waiter.admitted.done():
            self.release(share, waiter.cost)
            return

        self._waiting[share].remove(waiter)
        if not self._waiting[share]:
            del self._waiting[share]
        self._admit_waiters()
