"""The position and the delivery log of each webhook. No command of this module creates an event.

A row exists as long as its resource does. Its generation is the log index at which the cursor was last set by other
means than a delivery. A sender restates the generation, so progress that predates a replay is ignored.
"""

from __future__ import annotations

from msgspec.structs import astuple

from consensus.state.apply import events
from consensus.state.apply.context import ApplyContext
from consensus.state.commands.base import CommandResult
from consensus.state.commands.events import MoveWebhookCursor, RecordDeliveries

LOG_SIZE = 100


def write_webhook(ctx: ApplyContext, name: str, old_spec: bytes | None, new_spec: bytes | None) -> None:
    """Start a new webhook at the newest event, or remove the state of a deleted one."""
    if new_spec is None:
        ctx.write("DELETE FROM webhooks WHERE name = ?", name)
        ctx.write("DELETE FROM webhook_attempts WHERE webhook = ?", name)
    elif old_spec is None:
        ctx.write(
            "INSERT INTO webhooks (name, cursor, generation, failing_since_ms, error) VALUES (?, ?, ?, 0, '')",
            name,
            events.last_event(ctx).cursor,
            ctx.index,
        )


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
        ctx.write(
            "INSERT INTO webhook_attempts (webhook, number, time_ms, cursor, type, subject, status, error,"
            " duration_ms, member) VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)",
            name,
            number,
            *astuple(attempt),
        )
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
