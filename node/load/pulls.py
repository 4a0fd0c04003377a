"""One gateway's queue of the pull requests that the fast path cannot answer.

A cold request takes dozens of rounds of the event loop. If a thousand of them advanced together, each round would take
seconds, and none would be answered before its client gives up. Only a few therefore start in each round. A request that
has started holds nothing here, so one that waits for a link or an upstream delays no other.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from contextvars import Context
from dataclasses import dataclass, field

from cachetools import TTLCache

from consensus.system import clock
from consensus.system.hold import remaining_hold
from node.errors import NodeBusy
from node.http.request import Request
from node.load.held import wait_within_hold, wake
from node.telemetry.waits import WaitReason

STARTS_PER_ROUND = 8
RETRY_SECONDS = 60.0  # A retry within this time keeps the position of the refused request.
MAX_REFUSED = 32_768
GRACE_SECONDS = 3.0  # After the hold, for the waits that end with it in a better response, such as a blob's head.

_REFUSAL = "this region is busy with other pulls. Retry: the request keeps its place in the queue."

type _Line = tuple[str, str]  # A share and a route, so that manifests do not wait behind the blobs of a rollout.


@dataclass(order=True, slots=True)
class _Waiter:
    arrived_at: float
    number: int
    wake_up: asyncio.Future[None] = field(compare=False)
    has_turn: bool = field(default=False, compare=False)


class PullQueue:
    """Shares take turns, and the oldest request of a share is next. Use it from one event loop."""

    def __init__(self) -> None:
        self._lines: dict[_Line, list[_Waiter]] = {}  # Heaps, in the order of their turns.
        self._refused = TTLCache[tuple[str, str, bytes], float](MAX_REFUSED, RETRY_SECONDS, clock.monotonic)
        self._numbers = itertools.count()
        self._started = 0  # In this round.

    @asynccontextmanager
    async def turn(self, request: Request) -> AsyncIterator[bool]:
        """Wait until an authenticated request may start, and yield whether it had to wait.

        The block is cancelled soon after the end of the hold. The retry keeps its position after any NodeBusy.

        Raises:
            NodeBusy: the turn did not come, or the block did not end, within the request's hold.
            ClientClosedRequest: the client disconnected while it waited.
        """
        key = (request.caller.name, request.address, request.path)
        arrived_at = self._refused.get(key) or clock.monotonic()
        must_wait = self._started >= STARTS_PER_ROUND
        try:
            if must_wait:
                await self._wait(request, arrived_at)
            else:
                self._count_start()
            async with _ending_with_hold():
                yield must_wait
        except NodeBusy:
            self._refused[key] = arrived_at
            raise

    async def _wait(self, request: Request, arrived_at: float) -> None:
        waiter = _Waiter(arrived_at, next(self._numbers), asyncio.get_running_loop().create_future())
        heapq.heappush(self._lines.setdefault((request.share, request.route), []), waiter)
        await wait_within_hold(waiter.wake_up, request, WaitReason.PULL)
        if not waiter.has_turn:
            raise NodeBusy(_REFUSAL)

    def _count_start(self) -> None:
        if not self._started:
            asyncio.get_running_loop().call_soon(self._begin_round, context=Context())
        self._started += 1

    def _begin_round(self) -> None:
        self._started = 0
        while self._lines and self._started < STARTS_PER_ROUND:
            line = next(iter(self._lines))
            waiters = self._lines.pop(line)
            waiter = heapq.heappop(waiters)
            if waiters:
                self._lines[line] = waiters

            if not waiter.wake_up.done():  # Otherwise its request has ended.
                waiter.has_turn = True
                wake(waiter.wake_up)
                self._count_start()


@asynccontextmanager
async def _ending_with_hold() -> AsyncIterator[None]:
    """Refuse a request whose steps are too slow, as they are when it starts late and the event loop is late too."""
    try:
        async with asyncio.timeout(remaining_hold() + GRACE_SECONDS) as timeout:
            yield
    except TimeoutError:
        if timeout.expired():
            raise NodeBusy(_REFUSAL) from None
        raise
