"""The history of a tag, in which the push of an index with its children is one change.

Docker 26 with the containerd image store pushes each child under the tag, and then the index. The events record each of
these steps, but only the index was ever meant to be pulled.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from consensus.model.names import Digest, RepositoryName
from consensus.state.apply.tags import MIRRORED_DETAIL
from consensus.state.read import events, reachability
from consensus.state.read.events import Event, EventType
from consensus.state.read.view import ReadTxn

MAX_PUSH_MS = 24 * 3600 * 1000  # A child that kept the tag for longer was a release of its own.
BATCH_EVENTS = 200
BLOCK_DETAIL = "image block"  # In the events of the tags that a block moves.


def tag_changes(
    txn: ReadTxn, repository: str, tag: str, newest: int | None = None, *, per_actor: bool = False
) -> Iterator[Event]:
    """Yield the changes to a tag, newest first, starting with the one at the cursor `newest` if that is given.

    The `previous` of each change is the tag's target before the whole push. Repeated pushes of one index are left out.
    With `per_actor`, the push of a child by another actor is a change of its own.
    Any number of events may be read, so do not call this on an event loop.
    """
    change = None
    for event, is_step in _classified_events(txn, repository, tag, newest):
        if change and is_step and (event.actor == change.actor or not per_actor):
            change = change._replace(previous=event.previous)
            continue

        if change and _has_effect(change):
            yield change
        change = event

    if change and _has_effect(change):
        yield change


def _classified_events(txn: ReadTxn, repository: str, tag: str, newest: int | None) -> Iterator[tuple[Event, bool]]:
    """Yield each event of a tag, newest first, and whether it is only a step in the push of an index.

    The steps are an unbroken sequence of pushes of children that ends in the push of their index.
    """
    repository_id = txn.repository_id(RepositoryName(repository))
    children: set[str] = set()
    following_ms = 0
    for event in _tag_events(txn, repository, tag, newest):
        is_push = event.type == EventType.TAG_SET and event.detail in ("", MIRRORED_DETAIL)
        is_step = is_push and event.digest in children and following_ms - event.time_ms < MAX_PUSH_MS
        yield event, is_step

        if not is_step:
            children.clear()
        if is_push:
            pushed = Digest.parse(event.digest)
            read_entries = partial(reachability.first_entries, repository=repository_id, index=pushed)
            children.update(map(str, txn.inspect(read_entries)))
        following_ms = event.time_ms


def _tag_events(txn: ReadTxn, repository: str, tag: str, newest: int | None) -> Iterator[Event]:
    before = None if newest is None else newest + 1
    while batch := events.tag_history(txn, repository, tag, before, BATCH_EVENTS):
        yield from batch
        before = batch[-1].cursor


def _has_effect(change: Event) -> bool:
    return change.type == EventType.TAG_DELETED or change.previous != change.digest
