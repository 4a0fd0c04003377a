"""The list of consumers that commands print."""

from __future__ import annotations

from collections.abc import Iterator

import click

from node.client.output import format_age, row_of, show_fields, show_table
from node.features.identity.pulls.consumers import ImageConsumers
from node.features.identity.pulls.queries import CONSUMER_DAYS

MAX_ROWS = 50


def show_consumers(result: ImageConsumers) -> None:
    """Print the latest consumers of an image, and a note for each reason why the list is incomplete."""
    consumers = result.consumers
    if consumers is None:
        click.echo("Consumers are hidden, because they need the permission audit.")
        return

    if consumers:
        columns = ["principal", "region", "address", "pulls", "last pull", "client"]
        if len({consumer.repository for consumer in consumers}) > 1:
            columns.insert(0, "repository")
        rows = [
            row_of(consumer, pulls=consumer.count) | {"last pull": format_age(consumer.last_time)}
            for consumer in consumers[:MAX_ROWS]
        ]
        click.echo(f"Consumers in the last {CONSUMER_DAYS} days:")
        show_table(columns, rows)
    else:
        click.echo(f"No consumers are known in the last {CONSUMER_DAYS} days.")
    show_fields(("note", note) for note in _notes(result))


def _notes(result: ImageConsumers) -> Iterator[str]:
    count = len(result.consumers or ())
    if count > MAX_ROWS:
        yield f"these are the latest {MAX_ROWS} of {count} consumers; `meridian image show --json` lists them all"
    if result.is_truncated:
        yield "the list is cut, because there are too many consumers; `meridian audit list` has every pull"
    if result.missing_members:
        yield f"consumers may be missing, because these members did not respond: {', '.join(result.missing_members)}"
    if result.lost_members:
        yield f"consumers may be missing, because these members were lost: {', '.join(result.lost_members)}"
    shared = sorted({consumer.address for consumer in result.consumers or () if consumer.is_shared})
    if shared:
        yield f"these clients pulled another index that shares a platform with it: {', '.join(shared[:MAX_ROWS])}"
    if result.hidden_repositories:
        yield f"consumers are hidden without the permission audit on {', '.join(result.hidden_repositories)}"
