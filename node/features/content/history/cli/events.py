"""The `meridian events` command, which lists and follows the changes to a cluster."""

from __future__ import annotations

import os
import select
import sys
import time
from collections.abc import Iterator

import click
import msgspec

from consensus.system.backoff import Backoff
from node.client.api import ApiClient, ApiUnavailable, RequestFailed
from node.client.connection import pass_client
from node.client.output import format_changes, format_subject, warn
from node.client.references import split_reference
from node.features.content.history.events import HEARTBEAT_SECONDS, EventQuery, EventRecord, list_events
from node.schemas.api import MAX_PAGE_SIZE

MIN_BACKOFF_SECONDS = 0.1
MAX_BACKOFF_SECONDS = 5.0


@click.command("events")
@click.option("--follow", "-f", is_flag=True, help="Keep printing new events until you press Ctrl-C.")
@click.option("--after", metavar="CURSOR", default="", help='Start after this event. "latest" skips all past events.')
@click.option("--repository", metavar="GLOB", default="", help="Show only the events of matching repositories.")
@click.option("--type", "types", metavar="GLOB", default="", help="Show only matching types, such as 'tag.*'.")
@pass_client
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object per line.")
def events(client: ApiClient, *, follow: bool, after: str, repository: str, types: str, as_json: bool) -> None:
    """List the changes to the cluster, oldest first.

    Each line shows an event's cursor, time, type, region, actor and subject. The old and new values of a resource
    follow it. Every region has the same events in the same order, so a cursor is valid in all of them.

    With --follow, the command reconnects after an interruption, and neither repeats nor misses an event. It fails if
    the events after its cursor have been trimmed.

    \b
    Examples:
      meridian events --repository 'team/**' --type 'tag.*'
      meridian events --follow --after latest
      meridian events --after 4711 --json
    """
    repository = split_reference(client, repository).repository
    query = EventQuery(after=after, repositories=repository, types=types, limit=MAX_PAGE_SIZE)

    read_events = follow_events if follow else _past_events
    try:
        for event in read_events(client, query):
            if event:
                click.echo(msgspec.json.encode(event) if as_json else _format(event))  # This also flushes the line.
            elif _is_output_closed():  # Without this check, `| head` would not end until the next event.
                return
    except BrokenPipeError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # Python flushes the output again at exit.


def _is_output_closed() -> bool:
    if not hasattr(select, "poll"):  # Windows lacks it.
        return False
    poller = select.poll()
    poller.register(sys.stdout, select.POLLERR)
    return any(flags & (select.POLLERR | select.POLLHUP) for _, flags in poller.poll(0))


def _past_events(client: ApiClient, query: EventQuery) -> Iterator[EventRecord]:
    for page in client.pages(list_events, query):
        yield from page.items


def follow_events(client: ApiClient, query: EventQuery) -> Iterator[EventRecord | None]:
    """Yield events forever, and None for each heartbeat. Reconnect from the last cursor after an interruption.

    Raises:
        RequestFailed: the server has never responded, so its address is probably wrong.
        ApiError: the server returned an error that a retry cannot fix.
    """
    client.timeout = 4 * HEARTBEAT_SECONDS
    has_responded = False
    backoff = Backoff(MIN_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS)
    while True:
        reason = "the node ended the event stream"
        try:
            for message in client.stream(list_events, query):
                has_responded = True
                backoff.reset()
                yield client.decode(message[b"data"], EventRecord) if b"data" in message else None
                if b"id" in message:
                    query = msgspec.structs.replace(query, after=message[b"id"].decode("ascii", "replace"))
        except (ApiUnavailable, RequestFailed) as error:
            if not has_responded and isinstance(error, RequestFailed):
                raise
            has_responded = True
            reason = error.message
        if not backoff.failures:
            warn(f"{reason}; reconnecting")
        time.sleep(backoff.next_delay())


def _format(event: EventRecord) -> str:
    subject = format_subject(
        resource=event.resource, repository=event.repository, tag=event.tag, digest=event.digest, detail=event.detail
    )
    line = f"{event.cursor:<6}  {event.time}  {event.type:<18}  {event.region or '-':<4}  {event.actor}  {subject}"
    return line + format_changes(event.changes)
