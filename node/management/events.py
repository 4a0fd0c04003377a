"""Following the event table from a cursor, for controllers. See `ControllerContext.events`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from functools import partial
from typing import NamedTuple

from consensus.state.read.events import Event, anchor, latest_cursor, read_events
from consensus.state.read.view import ReadTxn
from node.metadata.background_reads import LocalReader
from node.metadata.watch import EVENTS, StateWatch


class NewEvents(NamedTuple):
    """The matching events up to `cursor`, in order.

    `more` is true if the table has events beyond the cursor. `missed` has the cursors of the events, of any type, that
    were trimmed before they could be read. They precede `events`.
    """

    events: list[Event]
    cursor: int
    more: bool
    missed: range


class EventsOfType:
    """A topic that changes with each event whose type matches a glob. It examines each event only once."""

    def __init__(self, types: str) -> None:
        self._types = types
        self._examined: int | None = None
        self._version = 0

    def __call__(self, txn: ReadTxn) -> int:
        """Return a number that grows whenever there may be a new matching event."""
        latest = latest_cursor(txn)
        if self._examined not in (None, latest):
            batch = read_new_events(txn, self._examined, self._types, limit=1)
            if batch.events or batch.more or batch.missed:
                self._version += 1
        self._examined = latest
        return self._version


async def follow_events(
    watch: StateWatch, read_local: LocalReader, cursor: int | None, types: str, limit: int
) -> AsyncIterator[NewEvents]:
    """Yield batches of up to `limit` events that follow `cursor`, or that start at the oldest event if it is None.

    A batch may be empty, to move the cursor past events of other types before they are trimmed. That happens after
    `limit` of those events, and with the fallback timer.

    Raises:
        CursorUnknown: `cursor` is beyond the newest event.
    """
    changes = watch.subscribe(EventsOfType(types) if types else EVENTS, lambda txn: latest_cursor(txn) // limit)
    while True:
        batch = await read_local(partial(read_new_events, after=cursor, types=types, limit=limit))
        yield batch

        cursor = batch.cursor
        if batch.more:
            await asyncio.sleep(0)
        else:
            await changes.wait()


def read_new_events(txn: ReadTxn, after: int | None, types: str, limit: int) -> NewEvents:
    """Return one batch of `follow_events`, for a controller that reads events on its own schedule."""
    last_trimmed = anchor(txn).cursor
    if after is None:
        after = last_trimmed

    batch = read_events(txn, max(after, last_trimmed), limit, types=types)
    return NewEvents(batch.events, batch.cursor, batch.more, missed=range(after + 1, last_trimmed + 1))
