"""The controller that delivers events. Each webhook has its own tasks, so a slow receiver delays nothing else.

A sender advances its cursor in memory and saves it in the log soon after. The next leader continues from the saved
cursor, so a receiver may get the last few events again, but never misses one or gets a new one out of order.

A generation starts when a webhook is created or a replay moves its cursor. Each generation gets a new sender, and the
progress of an older one is ignored. A change to the spec keeps the generation, and runs the same sender again.

The sender of a project's webhook reads only that project's events, and sleeps until one task for all projects reports
a new one. Its cursor stays at the project's last event, so an idle webhook writes nothing. Trimming does not wait for
such a webhook.

A receiver that returns 410 disables its webhook (Standard Webhooks, "Delivery success and failure"). The cursor stays
before the refused event until the spec changes or a replay starts a new generation. The delivery log records that
state for the next leader.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import AsyncIterator
from contextlib import suppress
from functools import partial
from http import HTTPStatus

from msgspec.structs import replace

from consensus.errors import ConsensusError, LogUnavailable
from consensus.model.projects import PROJECT_KIND, split_name
from consensus.model.resource_index import StoredResource
from consensus.state.commands.events import DeliveryAttempt, RecordDeliveries
from consensus.state.read import events
from consensus.state.read.resources import get_resource
from consensus.state.read.view import ReadTxn
from consensus.state.read.webhooks import WebhookProgress, delivery_log, progress_of_webhook, webhook_progress
from consensus.system import clock
from consensus.system.backoff import Backoff, with_jitter
from consensus.system.tasks import run_all, task_group
from node.errors import RegistryError
from node.features.lifecycle.webhooks import queries
from node.features.lifecycle.webhooks.endpoint import SendResult, WebhookEndpoint
from node.features.lifecycle.webhooks.kinds import WEBHOOK
from node.features.lifecycle.webhooks.metrics import WEBHOOK_FAILING
from node.features.lifecycle.webhooks.payload import as_seen_by, build_notification, wait_for_parent
from node.management.controllers import Controller, ControllerContext
from node.management.events import NewEvents
from node.registry.purposes import Purpose
from node.telemetry import metrics

METRICS_SECONDS = 1.0  # The interval between updates of the gauges, which hold ages.
MIN_BACKOFF_SECONDS = 0.5
PROJECT_BACKOFF_SECONDS = 5.0  # The lowest `max_backoff_seconds` in a project, because attempts are written to the log.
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
        self.is_sending = False  # It is false while the webhook is idle or paused.
        self.project, _ = split_name(name)
        self.is_running = False
        self.is_outdated = asyncio.Event()  # Set when a later generation exists.
        self.has_events = asyncio.Event()  # Set when the project has new events.
        self._context = context
        self._name = name
        self._is_behind = bool(saved.error)  # Whether the project may have had events that are still unsent.
        self._passed = 0  # The number of events that the cursor has passed since it was saved.
        self._has_progress = asyncio.Event()
        self._cursor = saved.cursor
        self._saved_cursor = saved.cursor
        self._unsaved_attempts: list[DeliveryAttempt] = []
        self._must_save = asyncio.Event()
        self._has_saved = asyncio.Event()

    async def run(self, stored: StoredResource) -> None:
        """Send the events as `stored` specifies, until a replay or a deletion ends this generation."""
        self.is_sending = False
        self.is_running = True
        try:
            if not await self._is_current(stored):  # Later changes are reported through `is_outdated`.
                return
            async with task_group() as group:
                delivering = group.create_task(self._deliver_all(stored))
                saving = group.create_task(self._save_progress())
                await self.is_outdated.wait()
                delivering.cancel()
                saving.cancel()
        finally:
            self.is_running = False

    async def _deliver_all(self, stored: StoredResource) -> None:
        endpoint = WebhookEndpoint(self._context.config, self._context.keyring, stored)
        if endpoint.spec.paused:
            self._is_behind = True
            return
        if await self._context.read_local(partial(_is_disabled, stored)):
            self._is_behind = True
            self.is_sending = True  # The alert about a failing webhook must go on.
            return

        batches = (
            self._project_events() if self.project else self._context.events(cursor=self._cursor, limit=BATCH_SIZE)
        )
        try:
            async for batch in batches:
                if batch.events and not await self._is_current(stored):
                    return
                if batch.missed:
                    self._skip_missed(batch.missed)
                for event in batch.events:
                    is_selected = self._may_send(event) and endpoint.spec.selects(
                        event.type, event.repository, event.tag, self.project, resource=event.resource
                    )
                    if is_selected and not await self._deliver(endpoint, as_seen_by(self.project, event)):
                        return
                    self._cursor = event.cursor
                    self._passed += 1
                    self._has_progress.set()
                if not batch.more:
                    await endpoint.close()  # The next delivery opens a new connection.
        finally:
            await endpoint.close()

    async def _project_events(self) -> AsyncIterator[NewEvents]:
        """Yield batches of the project's events. Trimmed events count as missed only if some of them were waiting."""
        while True:
            self.has_events.clear()
            batch = await self._context.read_local(partial(_read_project_events, self.project, self._cursor))
            if not self._is_behind:
                batch = batch._replace(missed=range(0))
            self._is_behind = bool(batch.events)
            yield batch

            if not batch.events:
                await self.has_events.wait()

    def _may_send(self, event: events.Event) -> bool:
        """Return false for a resource whose name has a slash although its kind cannot belong to a project."""
        if event.repository or not self.project:
            return True
        name, _, _ = event.resource.partition("/")
        kinds = self._context.kinds.public
        return name == PROJECT_KIND or any(kind.name == name and kind.max_per_project for kind in kinds)

    async def _is_current(self, stored: StoredResource) -> bool:
        """Return whether the spec and the generation are unchanged. Events after a change must not use the old spec."""
        progress = await self._context.read_local(partial(_progress_of, stored))
        return progress is not None and progress.generation == self.generation

    def _skip_missed(self, missed: range) -> None:
        log.error("webhook_missed_events", extra={"webhook": self._name, "events": len(missed)})
        if not self.project:
            metrics.CONTROLLER_MISSED_EVENTS.labels(CONTROLLER.name).inc(len(missed))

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
        self._has_progress.set()

    async def _deliver(self, endpoint: WebhookEndpoint, event: events.Event) -> bool:
        """Send an event until the receiver accepts it. Return False if the receiver disables the webhook instead."""
        self.is_sending = True
        await self._wait_for_all_regions(event)
        await wait_for_parent(self._context, event)

        max_seconds = max(endpoint.spec.max_backoff_seconds, PROJECT_BACKOFF_SECONDS if self.project else 0)
        backoff = Backoff(MIN_BACKOFF_SECONDS, max_seconds)
        last_error = ""
        is_brief = False
        while True:
            attempt, retry_seconds = await self._attempt(endpoint, event, is_brief=is_brief)
            if not attempt.error:
                self.is_sending = False
                return True
            if attempt.error != last_error:
                log.warning("webhook_failed", extra={"webhook": self._name, "reason": attempt.error})
            if attempt.status == HTTPStatus.GONE:
                return False

            last_error = attempt.error
            is_brief = is_brief or attempt.status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE
            await asyncio.sleep(max(with_jitter(backoff.next_delay()), retry_seconds))

    async def _wait_for_all_regions(self, event: events.Event) -> None:
        """Wait until every region shows the event, so that a receiver can pull its image from any of them."""
        while True:
            try:
                return await self._context.metadata.wait_stable(event.entry)
            except LogUnavailable:  # The lease of a member that is cut off can outlast the call.
                await asyncio.sleep(MIN_BACKOFF_SECONDS)

    async def _attempt(self, endpoint: WebhookEndpoint, event: events.Event, *, is_brief: bool) -> SendResult:
        """Send an event once, and return the outcome."""
        while len(self._unsaved_attempts) >= SAVE_ATTEMPTS:  # This also stops a leader that has lost its quorum.
            self._has_saved.clear()
            self._must_save.set()
            await self._has_saved.wait()

        requester = self._context.requester(Purpose.WEBHOOK)
        this_member = self._context.this_member
        notification = await build_notification(
            self._context.read_local, this_member, requester, event, endpoint.registry, is_brief=is_brief
        )
        attempt, retry_seconds = await endpoint.send(notification)
        if attempt.status == HTTPStatus.GONE:
            error = (
                "the receiver returned 410 Gone, so the webhook is disabled and its events wait. To send them, change "
                f"the webhook, or replay it after the cursor {event.cursor - 1}"
            )
            attempt = replace(attempt, error=error)

        self._unsaved_attempts.append(attempt)
        self._has_progress.set()
        return SendResult(attempt, retry_seconds)

    async def _save_progress(self) -> None:
        """Save the cursor and the attempts periodically, or at once when `_attempt` sets `_must_save`."""
        saved_at = clock.monotonic()
        while True:
            if self.project and not self._unsaved_attempts:
                await self._has_progress.wait()
            with suppress(TimeoutError):
                async with asyncio.timeout(SAVE_SECONDS):
                    await self._must_save.wait()
            self._must_save.clear()
            self._has_progress.clear()

            cursor = self._cursor
            attempts = tuple(self._unsaved_attempts)
            passed = self._passed if self.project else cursor - self._saved_cursor
            max_unsaved = 0 if clock.monotonic() - saved_at > IDLE_SAVE_SECONDS else IDLE_SAVE_EVENTS
            if attempts or passed > max_unsaved:
                with suppress(ConsensusError, RegistryError):  # The next round tries again.
                    await self._context.propose_or_raise(
                        RecordDeliveries(self._name, self.generation, cursor, attempts)
                    )
                    del self._unsaved_attempts[: len(attempts)]
                    self._saved_cursor = cursor
                    self._passed = 0
                    saved_at = clock.monotonic()
                    self._has_saved.set()


async def deliver_webhooks(context: ControllerContext) -> None:
    """Keep one sender running for each webhook."""
    senders: dict[str, _Sender] = {}

    async def deliver(stored: StoredResource) -> None:
        # `run` returns after a replay, and the next round starts the new generation.
        while saved := await context.read_local(partial(_progress_of, stored)):
            if stored.name not in senders or senders[stored.name].generation != saved.generation:
                senders[stored.name] = _Sender(context, stored.name, saved)
            await senders[stored.name].run(stored)

    cursor = await context.read_local(events.latest_cursor)
    try:
        await run_all(
            [
                context.for_each(WEBHOOK, deliver),
                _supervise_senders(context, senders),
                _wake_senders(context, senders, cursor),
            ]
        )
    finally:
        _publish_metrics({}, {})


def _progress_of(stored: StoredResource, txn: ReadTxn) -> WebhookProgress | None:
    """Return a webhook's progress, or None if the webhook has been changed or deleted."""
    is_current = get_resource(txn, WEBHOOK.name, stored.name) == stored
    return progress_of_webhook(txn, stored.name) if is_current else None


def _is_disabled(stored: StoredResource, txn: ReadTxn) -> bool:
    """Return whether the next event has got 410 since the webhook was last changed or replayed."""
    progress = _progress_of(stored, txn)
    if progress is None or not progress.error:
        return False
    attempts = (attempt for attempt in delivery_log(txn, stored.name) if attempt.cursor > progress.cursor)
    latest = next(attempts, None)
    return latest is not None and latest.status == HTTPStatus.GONE and latest.time_ms >= stored.time_ms


def _read_project_events(project: str, after: int, txn: ReadTxn) -> NewEvents:
    found = events.project_events(txn, project, after, BATCH_SIZE)
    missed = range(after + 1, events.anchor(txn).cursor + 1)
    return NewEvents(found, found[-1].cursor if found else after, more=bool(found), missed=missed)


def _last_event_for_projects(txn: ReadTxn) -> int:
    return events.latest_cursor(txn) if queries.has_project_webhooks(txn) else 0


async def _wake_senders(context: ControllerContext, senders: dict[str, _Sender], cursor: int) -> None:
    """Wake the senders of each project that gets an event after `cursor`."""
    changes = context.watch(_last_event_for_projects)
    while True:
        projects, examined = await context.read_local(partial(events.projects_with_events, after=cursor))
        for sender in senders.values():
            if sender.project in projects:
                sender.has_events.set()

        if examined - cursor < events.MAX_SCANNED:
            await changes.wait()
        cursor = examined


async def _supervise_senders(context: ControllerContext, senders: dict[str, _Sender]) -> None:
    """End the senders of replayed webhooks, forget those of deleted ones, and keep the gauges up to date."""
    changes = context.watch(WEBHOOK, queries.latest_generation)
    while True:
        progress = await context.read_local(webhook_progress)
        for name, sender in list(senders.items()):
            if name in progress and progress[name].generation > sender.generation:
                sender.is_outdated.set()
            elif name not in progress and not sender.is_running:
                del senders[name]

        cluster_wide = _cluster_wide(progress)
        _publish_metrics({name: senders[name] for name in cluster_wide if name in senders}, cluster_wide)
        await changes.wait(METRICS_SECONDS if cluster_wide else math.inf)


def _cluster_wide(progress: dict[str, WebhookProgress]) -> dict[str, WebhookProgress]:
    return {name: row for name, row in progress.items() if "/" not in name}


def _publish_metrics(senders: dict[str, _Sender], progress: dict[str, WebhookProgress]) -> None:
    failing_seconds = dict.fromkeys(progress, 0.0)
    for name, sender in senders.items():
        failing_since_ms = progress[name].failing_since_ms
        if sender.is_sending and failing_since_ms:
            failing_seconds[name] = clock.age_ms(failing_since_ms) / 1000
    WEBHOOK_FAILING.replace_series(failing_seconds)


def _cursors(txn: ReadTxn) -> list[int]:
    return [progress.cursor for progress in _cluster_wide(webhook_progress(txn)).values()]


CONTROLLER = Controller("webhooks", deliver_webhooks, own_cursors=_cursors, writes_elsewhere=True)
