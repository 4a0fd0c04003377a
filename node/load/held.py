"""The wait of a request in a queue. Thousands wait at once on a busy node, so it takes one future and one timer."""

from __future__ import annotations

import asyncio
from functools import partial

from consensus.system import hold
from node.http.errors import ClientClosedRequest
from node.http.request import Request
from node.telemetry.waits import WaitReason, waiting

# Holds end at multiples of this fraction of their length. The refusals and the retries of many requests then come
# together, and the processor runs the same step for many requests in a row faster (decision 25).
REFUSAL_INTERVAL_FRACTION = 0.1


def wake(wake_up: asyncio.Future[None], _: object = None) -> None:
    """End the wait of a request, unless it has ended already."""
    if not wake_up.done():
        wake_up.set_result(None)


async def wait_within_hold(wake_up: asyncio.Future[None], request: Request, reason: WaitReason) -> None:
    """Wait until the queue passes `wake_up` to `wake`, or until the request's hold ends.

    Raises:
        ClientClosedRequest: the client has disconnected.
    """
    end_wait = partial(wake, wake_up)
    disconnect = request.disconnected()
    disconnect.add_done_callback(end_wait)
    loop = asyncio.get_running_loop()
    hold_ends_at = loop.time() + hold.remaining_hold()
    interval_seconds = REFUSAL_INTERVAL_FRACTION * hold.HOLD_SECONDS
    timer = loop.call_at(hold_ends_at - hold_ends_at % interval_seconds, end_wait)
    try:
        with waiting(reason):
            await wake_up
    finally:
        timer.cancel()
        disconnect.remove_done_callback(end_wait)

    if disconnect.done():
        raise ClientClosedRequest
