"""Reads of the position and the delivery log of each webhook."""

from __future__ import annotations

from typing import NamedTuple

from consensus.state.commands.events import DeliveryAttempt
from consensus.state.read.view import ReadTxn

WEBHOOK_KIND = "Webhook"


class WebhookProgress(NamedTuple):
    """A webhook's row. `error` and `failing_since_ms` are set while the event after `cursor` cannot be delivered."""

    cursor: int
    generation: int
    failing_since_ms: int
    error: str


def webhook_progress(txn: ReadTxn) -> dict[str, WebhookProgress]:
    """Return the progress of all webhooks, keyed and sorted by name."""
    rows = txn.query("SELECT name, cursor, generation, failing_since_ms, error FROM webhooks ORDER BY name")
    return {name: WebhookProgress(*fields) for name, *fields in rows}


def delivery_log(txn: ReadTxn, name: str) -> list[DeliveryAttempt]:
    """Return the last LOG_SIZE attempts of a webhook that exists, newest first."""
    query = (
        "SELECT time_ms, cursor, type, subject, status, error, duration_ms, member FROM webhook_attempts"
        " WHERE webhook = ? ORDER BY number DESC"
    )
    return [DeliveryAttempt(*row) for row in txn.query(query, name)]


def progress_of_webhook(txn: ReadTxn, name: str) -> WebhookProgress:
    """Return the row of a webhook that exists."""
    (row,) = txn.query("SELECT cursor, generation, failing_since_ms, error FROM webhooks WHERE name = ?", name)
    return WebhookProgress(*row)
