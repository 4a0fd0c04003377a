"""The controller that delivers events. Each webhook has its own tasks, so a slow receiver delays nothing else.

A sender advances its cursor in memory and saves it in the log soon after. The next leader continues from the saved
cursor, so a receiver may get the last few events again, but never misses one or gets a new one out of order.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from functools import partial

from consensus.errors import ConsensusError, CursorExpired
from consensus.state import events
from consensus.state.commands import DeliveryAttempt, RecordDeliveries
from consensus.state.notifications.webhooks import WebhookProgress, webhook_progress
from consensus.state.resources import StoredResource, list_resources
from consensus.state.view import ReadTxn
from consensus.system import clock, entropy
from node.errors import RegistryError
from node.features.lifecycle.webhooks.endpoint import WebhookEndpoint
from node.features.lifecycle.webhooks.kinds import WEBHOOK
from node.features.lifecycle.webhooks.metrics import WEBHOOK_ATTEMPTS, WEBHOOK_FAILING, WEBHOOK_LAG
from node.features.lifecycle.webhooks.payload import build_body
from node.management.controllers import Controller, ControllerContext
from node.registry.purposes import Purpose
from node.telemetry import metrics

POLL_SECONDS = 0.2
MIN_BACKOFF_SECONDS = 0.5
SAVE_SECONDS, SAVE_ATTEMPTS = 1.0, 20  # These limit the events that are sent again after a change of leader.
IDLE_SAVE_SECONDS, IDLE_SAVE_EVENTS = 60.0, 1000  # The same limits for a cursor that has only passed other events.
BATCH_SIZE = 200

_LAST_EVENT_UP_TO = "SELECT cursor FROM events WHERE entry <= ? ORDER BY cursor DESC LIMIT 1"

log = logging.getLogger(__name__)


class _Sender:
    """The delivery of one generation of a webhook. Its cursor outlives changes to the spec."""

    def __init__(self, context: ControllerContext, group: asyncio.TaskGroup, name: str, saved: WebhookProgress) -> None:
        self.generation = saved.generation
        self.lag_since_ms = 0  # The time of the event that is being sent, or 0.
        self._context = context
        self._group = group
        self._name = name
        self._cursor = self._saved = self._latest = saved.cursor
        self._attempts: list[DeliveryAttempt] = []  # Those that have not been saved.
        self._has_events = asyncio.Event()
        self._must_save = asyncio.Event()
        self._has_saved = asyncio.Event()
        self._version = 0
        for result in ("delivered", "failed"):
            WEBHOOK_ATTEMPTS.labels(name, result)  # The series starts at 0.
        self._tasks = {"save": group.create_task(self._save_progress())}

    def update(self, stored: StoredResource, latest: int) -> None:
        """Send the events up to the cursor `latest` as `stored` specifies. A new spec interrupts any wait."""
        if stored.version != self._version:
            if previous := self._tasks.get("deliver"):
                previous.cancel()
            self._version = stored.version
            self.lag_since_ms = 0
            self._tasks["deliver"] = self._group.create_task(self._deliver_all(stored))
        if latest > self._latest:
            self._latest = latest
            self._has_events.set()

    def stop(self) -> None:
        """Cancel all work, without saving."""
        for task in self._tasks.values():
            task.cancel()

    async def _deliver_all(self, stored: StoredResource) -> None:
        endpoint = WebhookEndpoint(self._context.config, self._context.keyring, stored)
        while not endpoint.spec.paused:
            self._has_events.clear()
            try:
                while self._cursor < self._latest:
                    for event in await self._next_events():
                        if endpoint.spec.selects(event.type, event.repository, event.tag):
                            await self._deliver(endpoint, event)
                        self._cursor = event.cursor
            finally:
                await endpoint.close()
            await self._has_events.wait()

    async def _next_events(self) -> list[events.Event]:
        limit = min(BATCH_SIZE, self._latest - self._cursor)
        try:
            return (await self._context.read(partial(events.read_events, after=self._cursor, limit=limit))).events
        except CursorExpired:
            oldest = (await self._context.read(events.anchor)).cursor
        missed = oldest - self._cursor
        member = self._context.config.node.name
        log.error("webhook_missed_events", extra={"webhook": self._name, "events": missed})
        metrics.metrics().controller_missed_events.labels(CONTROLLER.name).inc(missed)
        error = f"the events {self._cursor + 1} to {oldest} were trimmed before they could be sent"
        self._attempts.append(DeliveryAttempt(clock.cluster_ms(), oldest, "", "", 0, error, 0, member))
        self._cursor = oldest
        return []

    async def _deliver(self, endpoint: WebhookEndpoint, event: events.Event) -> None:
        """Send an event until the receiver accepts it."""
        self.lag_since_ms = event.time_ms
        backoff = MIN_BACKOFF_SECONDS
        last_error = ""
        while True:
            while len(self._attempts) >= SAVE_ATTEMPTS:  # This also stops a leader that has lost its quorum.
                self._has_saved.clear()
                self._must_save.set()
                await self._has_saved.wait()
            requester = self._context.requester(Purpose.WEBHOOK)
            body = await build_body(self._context.read, self._context.cluster.this_member, requester, event)
            attempt = await endpoint.send(event, body)
            self._attempts.append(attempt)
            result = "failed" if attempt.error else "delivered"
            WEBHOOK_ATTEMPTS.labels(self._name, result).inc()
            if not attempt.error:
                self.lag_since_ms = 0
                return
            if attempt.error != last_error:
                log.warning("webhook_failed", extra={"webhook": self._name, "reason": attempt.error})
            backoff = min(backoff, endpoint.spec.max_backoff_seconds)
            last_error = attempt.error
            await asyncio.sleep(backoff * (1 + entropy.fraction()) / 2)
            backoff *= 2

    async def _save_progress(self) -> None:
        saved_at = clock.monotonic()
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(SAVE_SECONDS):
                    await self._must_save.wait()
            self._must_save.clear()
            cursor = self._cursor
            attempts = tuple(self._attempts)
            max_unsaved = 0 if clock.monotonic() - saved_at > IDLE_SAVE_SECONDS else IDLE_SAVE_EVENTS
            if attempts or cursor - self._saved > max_unsaved:
                with suppress(ConsensusError, RegistryError):  # The next round tries again.
                    await self._context.propose(RecordDeliveries(self._name, self.generation, cursor, attempts))
                    del self._attempts[: len(attempts)]
                    self._saved = cursor
                    saved_at = clock.monotonic()
                    self._has_saved.set()


async def deliver_webhooks(context: ControllerContext) -> None:
    """Keep one sender running for each webhook."""
    senders: dict[str, _Sender] = {}
    latest = 0
    try:
        async with asyncio.TaskGroup() as group:
            while True:
                latest = await _stable_cursor(context, latest) if senders else latest
                resources, progress = await context.read(_read_webhooks)
                for name, sender in list(senders.items()):
                    if name not in progress or progress[name].generation != sender.generation:
                        senders.pop(name).stop()
                for stored in resources:
                    if stored.name not in senders:
                        senders[stored.name] = _Sender(context, group, stored.name, progress[stored.name])
                    senders[stored.name].update(stored, latest)
                _publish_metrics(senders, progress)
                await asyncio.sleep(POLL_SECONDS)
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None
    finally:
        _publish_metrics({}, {})


def _read_webhooks(txn: ReadTxn) -> tuple[list[StoredResource], dict[str, WebhookProgress]]:
    return list_resources(txn, WEBHOOK.name), webhook_progress(txn)


async def _stable_cursor(context: ControllerContext, previous: int) -> int:
    """Return the newest event that every region shows, so that a receiver can pull its image from any of them."""
    latest = await context.read(events.latest_cursor)
    if latest == previous or (leases := await context.metadata.leases()) is None:
        return latest
    rows = await context.read(lambda txn: txn.rows(_LAST_EVENT_UP_TO, leases.stable)) if leases.stable else ()
    return rows[0][0] if rows else previous


def _publish_metrics(senders: dict[str, _Sender], progress: dict[str, WebhookProgress]) -> None:
    lagging = {name: each.lag_since_ms for name, each in senders.items()}
    failing = {name: since and progress[name].failing_since_ms for name, since in lagging.items()}  # 0 while paused.
    for gauge, times in ((WEBHOOK_LAG, lagging), (WEBHOOK_FAILING, failing)):
        gauge.replace_series({name: since and clock.age_ms(since) / 1000 for name, since in times.items()})


CONTROLLER = Controller("webhooks", deliver_webhooks)
