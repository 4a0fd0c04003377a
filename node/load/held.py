"""The wait of a request in a queue. Thousands wait at once on a busy node, so it takes one timer and needs no task."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial

from consensus.system import hold
from node.http.errors import ClientClosedRequest
from node.http.request import Request
from node.telemetry.waits import Wait, WaitReason

# Holds end at multiples of this fraction of their length. The refusals and the retries of many requests then come
# together, and the processor runs the same step for many requests in a row faster (decision 25).
REFUSAL_INTERVAL_FRACTION = 0.1


class HeldRequest:
    """A wait that ends after at most `seconds`, when the client disconnects, or with `end`. It then calls `on_end`."""

    __slots__ = ("_disconnect", "_on_end", "_timer", "_wait")

    def __init__(
        self, disconnect: asyncio.Future[None], reason: WaitReason, seconds: float, on_end: Callable[[], None]
    ) -> None:
        self._on_end: Callable[[], None] | None = on_end
        self._wait = Wait(reason)
        self._disconnect = disconnect
        self._disconnect.add_done_callback(self.end)

        loop = self._disconnect.get_loop()
        ends_at = loop.time() + seconds
        interval_seconds = REFUSAL_INTERVAL_FRACTION * hold.HOLD_SECONDS
        self._timer = loop.call_at(ends_at - ends_at % interval_seconds, self.end)

    def end(self, _: object = None) -> None:
        """End the wait, unless it has ended already."""
        on_end = self._on_end
        if on_end is None:
            return
        self._on_end = None
        self._timer.cancel()
        self._disconnect.remove_done_callback(self.end)
        self._wait.end()
        on_end()

    async def until(self, wake_up: asyncio.Future[None]) -> None:
        """Wait for a future that `on_end` completes, and then end. Raises ClientClosedRequest."""
        try:
            await wake_up
        finally:
            self.end()
        if self._disconnect.done():
            raise ClientClosedRequest


def wake(wake_up: asyncio.Future[None]) -> None:
    """Complete a future, unless it is done already."""
    if not wake_up.done():
        wake_up.set_result(None)


async def wait_within_hold(wake_up: asyncio.Future[None], request: Request, reason: WaitReason) -> None:
    """Wait until the queue passes `wake_up` to `wake`, or until the request's hold ends.

    Raises:
        ClientClosedRequest: the client has disconnected.
    """
    held = HeldRequest(request.disconnected(), reason, hold.remaining_hold(), partial(wake, wake_up))
    await held.until(wake_up)
