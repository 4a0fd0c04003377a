"""The position and the delivery log of each webhook. No command of this module creates an event.

A row exists as long as its resource does. Its generation is the log index at which the cursor was last set by other
means than a delivery. A sender restates the generation, so progress that predates a replay is ignored.
"""

from __future__ import annotations

from typing import NamedTuple

from msgspec.structs import astuple

from consensus.state import events
from consensus.state.commands import CommandResult, DeliveryAttempt, MoveWebhookCursor, RecordDeliveries
from consensus.state.context import ApplyContext
from consensus.state.view import ReadTxn

WEBHOOK_KIND = "Webhook"
LOG_SIZE = 100


class WebhookProgress(NamedTuple):
    """A webhook's row. `error` and `failing_since_ms` are set while the event after `cursor` cannot be delivered."""

    cursor: int
    generation: int
    failing_since_ms: int
    error: str


def write_webhook(ctx: ApplyContext, name: str, old_spec: bytes | None, new_spec: bytes | None) -> None:
    """Start a new webhook at the newest event, or remove the state of a deleted one."""
    if new_spec is None:
        ctx.write("DELETE FROM webhooks WHERE name = ?", name)
        ctx.write("DELETE FROM webhook_attempts WHERE webhook = ?", name)
    elif old_spec is None:
        ctx.write("INSERT INTO webhooks VALUES (?, ?, ?, 0, '')", name, events.last_event(ctx).cursor, ctx.index)


def record_deliveries(ctx: ApplyContext, command: RecordDeliveries) -> CommandResult:
    """Log the attempts and advance the cursor, unless the generation has changed."""
    name = command.webhook
    query = "SELECT cursor, failing_since_ms, error FROM webhooks WHERE name = ? AND generation = ?"
    if (row := ctx.row(query, name, command.generation)) is None:
        return ctx.done(ctx.index)

    saved, failing_since_ms, error = row
    cursor = max(saved, min(command.cursor, events.last_event(ctx).cursor))
    if cursor > saved:
        failing_since_ms = 0
        error = ""

    (number,) = ctx.row("SELECT coalesce(max(number), 0) FROM webhook_attempts WHERE webhook = ?", name)
    for attempt in command.attempts:
        number += 1
        ctx.write("INSERT INTO webhook_attempts VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)", name, number, *astuple(attempt))
        if attempt.error and attempt.cursor > cursor:
            failing_since_ms = failing_since_ms or attempt.time_ms
            error = attempt.error

    ctx.write("DELETE FROM webhook_attempts WHERE webhook = ? AND number <= ?", name, number - LOG_SIZE)
    update = "UPDATE webhooks SET (cursor, failing_since_ms, error) = (?, ?, ?) WHERE name = ?"
    ctx.write(update, cursor, failing_since_ms, error, name)
    return ctx.done(ctx.index)


def move_cursor(ctx: ApplyContext, command: MoveWebhookCursor) -> CommandResult:
    """Set a webhook's cursor, at most to the newest event, and start a new generation."""
    update = "UPDATE webhooks SET (cursor, generation, failing_since_ms, error) = (?, ?, 0, '') WHERE name = ?"
    ctx.write(update, min(command.cursor, events.last_event(ctx).cursor), ctx.index, command.webhook)
    return ctx.done(ctx.index)


def webhook_progress(txn: ReadTxn) -> dict[str, WebhookProgress]:
    """Return the progress of all webhooks, keyed and sorted by name."""
    rows = txn.query("SELECT name, cursor, generation, failing_since_ms, error FROM webhooks ORDER BY name")
    return {name: WebhookProgress(*fields) for name, *fields in rows}


def delivery_log(txn: ReadTxn, name: str) -> list[DeliveryAttempt]:
    """Return the last LOG_SIZE attempts of a webhook that exists, newest first."""
    rows = txn.query("SELECT * FROM webhook_attempts WHERE webhook = ? ORDER BY number DESC", name)
    return [DeliveryAttempt(*row[2:]) for row in rows]


def progress_of_webhook(txn: ReadTxn, name: str) -> WebhookProgress:
    """Return the row of a webhook that exists."""
    (row,) = txn.query("SELECT cursor, generation, failing_since_ms, error FROM webhooks WHERE name = ?", name)
    return WebhookProgress(*row)
