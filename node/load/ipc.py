"""The connection between gateway 0, which has the node's queue of uploads, and the other gateways.

A gateway that cannot reach gateway 0 uses a queue of its own meanwhile, so uploads depend on no other process.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import AbstractAsyncContextManager, aclosing
from pathlib import Path

from msgspec.structs import replace

from consensus.system import entropy
from consensus.system.tasks import first_result, in_background
from consensus.system.timeouts import MAX_DELAY_SECONDS, timeout_in_steps
from node.load.gateway import GatewayQueue
from node.load.messages import Report, Update
from node.load.queue import Subscription, UploadQueue
from node.runtime.ipc import IpcClient
from node.runtime.ipc_calls import ipc_call, ipc_stream, serve_calls

RESPONSE_SECONDS = 2.0  # Without the time in which the caller is late itself.
MAX_EVENTS = 512  # In one message.
RECONNECT_SECONDS = 0.5

log = logging.getLogger(__name__)


class _Service:
    def __init__(self, queue: UploadQueue) -> None:
        self._queue = queue
        self._subscriptions: dict[bytes, Subscription] = {}

    @ipc_stream()
    async def subscribe(self, key: bytes) -> AsyncGenerator[Update]:
        """Yield the updates for a gateway. It may report once it has received the first one, which is empty."""
        updates = asyncio.Queue[Update]()
        self._subscriptions[key] = self._queue.subscribe(updates.put_nowait)
        try:
            yield Update([], has_waiters=False)
            while True:
                yield await updates.get()
        finally:
            self._queue.unsubscribe(self._subscriptions.pop(key))

    @ipc_call()
    async def report(self, key: bytes, report: Report) -> bool:
        """Apply a report, and return whether the subscription exists. It does not if gateway 0 has been replaced."""
        subscription = self._subscriptions.get(key)
        if subscription:
            self._queue.receive(subscription, report)
        return subscription is not None


def share_queue(gateway: GatewayQueue, socket: Path, gateway_number: int) -> AbstractAsyncContextManager[None]:
    """Serve the node's queue during the block, or in any gateway but the first, use it. Raises OSError."""
    if gateway_number == 0:
        return serve_calls(_Service(gateway.own_queue), socket)
    return in_background(_stay_connected(gateway, socket))


async def _stay_connected(gateway: GatewayQueue, socket: Path) -> None:
    client = IpcClient(socket)
    try:
        while True:
            try:
                await _use_queue(gateway, client)
            except OSError as error:
                log.debug("upload_queue_disconnected", extra={"reason": repr(error)})
            await asyncio.sleep(RECONNECT_SECONDS)
    finally:
        await client.close()


async def _use_queue(gateway: GatewayQueue, client: IpcClient) -> None:
    """Wait for the queue of gateway 0, and use it until it fails or stops responding."""
    key = entropy.token_bytes(8)
    reports = asyncio.Queue[Report]()
    async with aclosing(_Service.subscribe.request(key).send(client)) as updates:
        await anext(updates, None)
        with gateway.connected(reports.put_nowait):
            await first_result(_receive_updates(gateway, updates), _send_reports(client, key, reports))


async def _receive_updates(gateway: GatewayQueue, updates: AsyncIterator[Update]) -> None:
    async for update in updates:
        gateway.on_update(update)


async def _send_reports(client: IpcClient, key: bytes, reports: asyncio.Queue[Report]) -> None:
    """Send the reports in order. Those that have waited for an earlier call are merged."""
    while True:
        pending = [await reports.get()]
        pending += [reports.get_nowait() for _ in range(reports.qsize())]
        events = [event for report in pending for event in report.events]

        for start in range(0, len(events) or 1, MAX_EVENTS):
            report = replace(pending[-1], events=events[start : start + MAX_EVENTS])
            async with timeout_in_steps(RESPONSE_SECONDS):
                is_subscribed = await _Service.report.request(key, report).send(client, MAX_DELAY_SECONDS)
            if not is_subscribed:
                return
