"""The controller that trims old events, by age and by count.

Events in the rollback window are never trimmed. The shares that make too many of them are slowed down instead (see
`consensus.state.read.rules.history_usage`).

Trimming waits for controllers that have not handled an event yet, but only up to a limit, so that a stuck
one cannot fill the disk. Beyond that limit it misses events, and this is logged and counted.
"""

from __future__ import annotations

import logging
from functools import partial
from typing import NamedTuple

from consensus.model.history import DAY_SECONDS, HistorySettings
from consensus.model.rules import HISTORY_SETTINGS
from consensus.state.commands.events import TrimEvents
from consensus.state.read import events
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.cluster.settings import current_settings
from node.management.controllers import Controller, ControllerContext
from node.telemetry import metrics

BATCH_SIZE = 2000  # Events per command. Deleting more at once would delay pushes.
MAX_WAIT_SECONDS = 7 * DAY_SECONDS  # How much older than the policy allows an event may get for a slow controller.
MAX_WAIT_FACTOR = 2  # How many times `max_events` the table may hold for a slow controller.

log = logging.getLogger(__name__)


class Trim(NamedTuple):
    """A command that trims one batch, and the number of events that each controller misses because of it."""

    command: TrimEvents
    missed: dict[str, int]


def history_policy(txn: ReadTxn) -> tuple[HistorySettings, int]:
    """Return the history policy, and the version that commands which rely on it must restate."""
    return current_settings(txn).history, txn.kind_mod_index(HISTORY_SETTINGS)


def plan_trim(txn: ReadTxn, controllers: tuple[Controller, ...], now_ms: int) -> Trim | None:
    """Return the next batch to trim, or None if all events are to be kept."""
    policy, version = history_policy(txn)
    oldest = events.anchor(txn).cursor
    latest = events.latest_cursor(txn)
    times = events.event_times(txn, oldest, BATCH_SIZE)
    window_start_ms = now_ms - 1000 * policy.rollback_window_seconds

    def last_expired(max_age_seconds: int, max_events: int) -> int:
        upto = oldest
        for cursor, time_ms in times:
            is_in_window = time_ms > window_start_ms and not clock.is_future(time_ms, now_ms)
            is_excess = cursor <= latest - max_events and not is_in_window
            if is_excess or time_ms < now_ms - 1000 * max_age_seconds:
                upto = cursor
            elif not clock.is_future(time_ms, now_ms):  # A time from a wrong clock must not block trimming.
                break
        return upto

    cursors: dict[str, int] = {}
    own_cursors: list[int] = []  # Their controllers report the events that they miss.
    for controller in controllers:
        saved = events.controller_cursor(txn, controller.name)
        if saved is not None:
            cursors[controller.name] = saved
        if controller.own_cursors:
            own_cursors += controller.own_cursors(txn)

    expired = last_expired(policy.event_retention_seconds, policy.max_events)
    handled = min([expired, *cursors.values(), *own_cursors])
    forced = last_expired(policy.event_retention_seconds + MAX_WAIT_SECONDS, MAX_WAIT_FACTOR * policy.max_events)
    upto = max(handled, forced)
    if upto <= oldest:
        return None

    missed = {name: upto - max(cursor, oldest) for name, cursor in cursors.items() if cursor < upto}
    return Trim(TrimEvents(upto, version), missed)


def _count_batches(txn: ReadTxn) -> int:
    return events.latest_cursor(txn) // BATCH_SIZE


async def trim_events(context: ControllerContext) -> None:
    """Trim the events that the history policy no longer keeps. The fallback timer covers their age."""
    async for _ in context.watch(HISTORY_SETTINGS, _count_batches):
        plan = partial(plan_trim, controllers=context.controllers, now_ms=clock.cluster_ms())
        while (trim := await context.read_local(plan)) and await context.is_clock_in_sync():
            await context.propose_or_raise(trim.command)
            for name, count in trim.missed.items():
                log.error("controller_missed_events", extra={"controller": name, "events": count})
                metrics.CONTROLLER_MISSED_EVENTS.labels(name).inc(count)


CONTROLLER = Controller("history", trim_events)
