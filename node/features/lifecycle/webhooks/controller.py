"""The controller that delivers events. Each webhook has its own tasks, so a slow receiver delays nothing else.

A sender advances its cursor in memory and saves it in the log soon after. The next leader continues from the saved
cursor, so a receiver may get the last few events again, but never misses one or gets a new one out of order.

A generation starts when a webhook is created or a replay moves its cursor. Each generation gets a new sender, and the
progress of an older one is ignored. A change to the spec keeps the generation, and runs the same sender again.
"""

from __future__ import annotations

import asyncio
import logging
import math
from contextlib import suppress
from functools import partial

from consensus.errors import ConsensusError, LogUnavailable
from consensus.state import events
from consensus.state.commands import DeliveryAttempt, RecordDeliveries
from consensus.state.notifications.webhooks import WebhookProgress, webhook_progress
from consensus.state.resources import StoredResource, get_resource
from consensus.state.view import ReadTxn
from consensus.system import clock
from consensus.system.backoff import Backoff, with_jitter
from consensus.system.tasks import run_all, task_group
from node.errors import RegistryError
from node.features.lifecycle.webhooks.endpoint import WebhookEndpoint
from node.features.lifecycle.webhooks.kinds import WEBHOOK
from node.features.lifecycle.webhooks.metrics import WEBHOOK_ATTEMPTS, WEBHOOK_FAILING, WEBHOOK_LAG
from node.features.lifecycle.webhooks.payload import build_body, wait_for_parent
from node.management.controllers import Controller, ControllerContext
from node.registry.purposes import Purpose
from node.telemetry import metrics

METRICS_SECONDS = 1.0  # The interval between updates of the gauges, which hold ages.
MIN_BACKOFF_SECONDS = 0.5
BATCH_SIZE = 200

# These limit the events that are sent again after a change of leader.
SAVE_SECONDS = 1.0
SAVE_ATTEMPTS = 20

# The same limits while the webhook selects none of the new events, so that only its cursor needs saving.
IDLE_SAVE_SECONDS = 60.0
IDLE_SAVE_EVENTS = 1000

log = logging.getLogger(__name__)


class _Sender:
    """The delivery of one generation of a webhook. Its cursor outlives changes to the spec."""

    def __init__(self, context: ControllerContext, name: str, saved: WebhookProgress) -> None:
        self.generation = saved.generation
        self.lag_since_ms = 0  # The time of the event that is being sent, or 0.
        self._context = context
        self._name = name
        self._cursor = saved.cursor
        self._saved_cursor = saved.cursor
        self._unsaved_attempts: list[DeliveryAttempt] = []
        self._must_save = asyncio.Event()
        self._has_saved = asyncio.Event()
        for result in ("delivered", "failed"):
            WEBHOOK_ATTEMPTS.labels(name, result)  # The series starts at 0.

    async def run(self, stored: StoredResource) -> None:
        """Send the events as `stored` specifies, until a replay or a deletion ends this generation."""
        self.lag_since_ms = 0
        async with task_group() as group:
            delivering = group.create_task(self._deliver_all(stored))
            saving = group.create_task(self._save_progress())
            # The second argument is the topic: the condition is checked whenever its result changes.
            await self._context.until(lambda txn: _generations(txn).get(self._name) != self.generation, _generations)
            delivering.cancel()
            saving.cancel()

    async def _deliver_all(self, stored: StoredResource) -> None:
        endpoint = WebhookEndpoint(self._context.config, self._context.keyring, stored)
        if endpoint.spec.paused:
            return

        try:
            async for batch in self._context.events(cursor=self._cursor, limit=BATCH_SIZE):
                if batch.events and not await self._is_current(stored):
                    return
                if batch.missed:
                    self._skip_missed(batch.missed)
                for event in batch.events:
                    if endpoint.spec.selects(event.type, event.repository, event.tag):
                        await self._deliver(endpoint, event)
                    self._cursor = event.cursor
                if not batch.more:
                    await endpoint.close()  # The next delivery opens a new connection.
        finally:
            await endpoint.close()

    async def _is_current(self, stored: StoredResource) -> bool:
        """Return whether the spec and the generation are unchanged. Events after a change must not use the old spec."""
        progress = await self._context.read(partial(_progress_of, stored))
        return progress is not None and progress.generation == self.generation

    def _skip_missed(self, missed: range) -> None:
        log.error("webhook_missed_events", extra={"webhook": self._name, "events": len(missed)})
        metrics.metrics().controller_missed_events.labels(CONTROLLER.name).inc(len(missed))

        self._cursor = missed[-1]
        attempt = DeliveryAttempt(
            time_ms=clock.cluster_ms(),
            cursor=self._cursor,
            type="",
            subject="",
            status=0,
            error=f"the events {missed[0]} to {missed[-1]} were trimmed before they could be sent",
            duration_ms=0,
            member=self._context.config.node.name,
        )
        self._unsaved_attempts.append(attempt)

    async def _deliver(self, endpoint: WebhookEndpoint, event: events.Event) -> None:
        """Send an event until the receiver accepts it."""
        self.lag_since_ms = event.time_ms
        await self._wait_for_all_regions(event)
        await wait_for_parent(self._context, event)

        backoff = Backoff(MIN_BACKOFF_SECONDS, endpoint.spec.max_backoff_seconds)
        last_error = ""
        while error := await self._attempt(endpoint, event):
            if error != last_error:
                log.warning("webhook_failed", extra={"webhook": self._name, "reason": error})
            last_error = error
            await asyncio.sleep(with_jitter(backoff.next_delay()))
        self.lag_since_ms = 0

    async def _wait_for_all_regions(self, event: events.Event) -> None:
        """Wait until every region shows the event, so that a receiver can pull its image from any of them."""
        while True:
            try:
                return await self._context.metadata.wait_stable(event.entry)
            except LogUnavailable:  # The lease of a member that is cut off can outlast the call.
                await asyncio.sleep(MIN_BACKOFF_SECONDS)

    async def _attempt(self, endpoint: WebhookEndpoint, event: events.Event) -> str:
        """Send an event once, and return the error or ""."""
        while len(self._unsaved_attempts) >= SAVE_ATTEMPTS:  # This also stops a leader that has lost its quorum.
            self._has_saved.clear()
            self._must_save.set()
            await self._has_saved.wait()

        requester = self._context.requester(Purpose.WEBHOOK)
        body = await build_body(self._context.read, self._context.cluster.this_member, requester, event)
        attempt = await endpoint.send(event, body)

        self._unsaved_attempts.append(attempt)
        WEBHOOK_ATTEMPTS.labels(self._name, "failed" if attempt.error else "delivered").inc()
        return attempt.error

    async def _save_progress(self) -> None:
        """Save the cursor and the attempts periodically, or at once when `_attempt` sets `_must_save`."""
        saved_at = clock.monotonic()
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(SAVE_SECONDS):
                    await self._must_save.wait()
            self._must_save.clear()

            cursor = self._cursor
            attempts = tuple(self._unsaved_attempts)
            max_unsaved = 0 if clock.monotonic() - saved_at > IDLE_SAVE_SECONDS else IDLE_SAVE_EVENTS
            if attempts or cursor - self._saved_cursor > max_unsaved:
                with suppress(ConsensusError, RegistryError):  # The next round tries again.
                    await self._context.propose(RecordDeliveries(self._name, self.generation, cursor, attempts))
                    del self._unsaved_attempts[: len(attempts)]
                    self._saved_cursor = cursor
                    saved_at = clock.monotonic()
                    self._has_saved.set()


async def deliver_webhooks(context: ControllerContext) -> None:
    """Keep one sender running for each webhook."""
    senders: dict[str, _Sender] = {}

    async def deliver(stored: StoredResource) -> None:
        # `run` returns after a replay, and the next round starts the new generation.
        while saved := await context.read(partial(_progress_of, stored)):
            if stored.name not in senders or senders[stored.name].generation != saved.generation:
                senders[stored.name] = _Sender(context, stored.name, saved)
            await senders[stored.name].run(stored)

    try:
        await run_all([context.for_each(WEBHOOK, deliver), _report_senders(context, senders)])
    finally:
        _publish_metrics({}, {})


def _progress_of(stored: StoredResource, txn: ReadTxn) -> WebhookProgress | None:
    """Return a webhook's progress, or None if the webhook has been changed or deleted."""
    is_current = get_resource(txn, WEBHOOK.name, stored.name) == stored
    return webhook_progress(txn)[stored.name] if is_current else None


def _generations(txn: ReadTxn) -> dict[str, int]:
    return {name: progress.generation for name, progress in webhook_progress(txn).items()}


async def _report_senders(context: ControllerContext, senders: dict[str, _Sender]) -> None:
    """Keep the gauges up to date, and forget the senders of deleted webhooks."""
    changes = context.watch(WEBHOOK)
    while True:
        progress = await context.read(webhook_progress)
        for name in senders.keys() - progress.keys():
            del senders[name]

        _publish_metrics(senders, progress)
        await changes.wait(METRICS_SECONDS if progress else math.inf)


def _publish_metrics(senders: dict[str, _Sender], progress: dict[str, WebhookProgress]) -> None:
    lag_seconds = dict.fromkeys(progress, 0.0)
    failing_seconds = dict.fromkeys(progress, 0.0)
    for name, sender in senders.items():
        if not sender.lag_since_ms:  # The webhook is idle or paused.
            continue
        lag_seconds[name] = clock.age_ms(sender.lag_since_ms) / 1000
        if failing_since_ms := progress[name].failing_since_ms:
            failing_seconds[name] = clock.age_ms(failing_since_ms) / 1000

    WEBHOOK_LAG.replace_series(lag_seconds)
    WEBHOOK_FAILING.replace_series(failing_seconds)


def _cursors(txn: ReadTxn) -> list[int]:
    return [progress.cursor for progress in webhook_progress(txn).values()]


CONTROLLER = Controller("webhooks", deliver_webhooks, own_cursors=_cursors)
