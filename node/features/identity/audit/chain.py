"""The hash chain of the events: listing a member's copy, and verifying it.

The events may have been tampered with, so this module makes no assumption about their content or about gaps.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from itertools import islice
from typing import Annotated

import msgspec
from msgspec import Meta

from consensus.model.changes import encode_changes
from consensus.state.commands.base import MAX_TIME_MS
from consensus.state.read.events import chain_hash
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.access import Action
from node.cluster.calls import MemberContext, peer_call
from node.cluster.client import UnreachableMember
from node.errors import ChainBroken, Gone, MemberUnknown, MemberUnreachable, Problem
from node.features.content.history.trimming import history_policy
from node.features.identity.audit.queries import anchor_row, cursor_range, read_changes
from node.management.operation import operation
from node.management.services import Services
from node.schemas.api import ApiRequest, Limit, NumberCursor
from node.schemas.base import Schema
from node.telemetry.audit import AuditRecord
from node.telemetry.logs import timestamp

MAX_REPLY_BYTES = 192 * 1024  # A reply between members can have 256 KiB.
MAX_LOOKAHEAD = 100_000  # How many events are searched for one that is not in its place.

_EPOCH = datetime.fromtimestamp(0, UTC)


class ChainQuery(ApiRequest, frozen=True):
    """A request for a part of the hash chain."""

    member: Annotated[str, Meta(max_length=63, description="The member whose copy to read, by default this one.")] = ""
    after: NumberCursor = ""
    limit: Limit = 100


class ChainPage(Schema, frozen=True):
    """A part of one member's copy of the hash chain.

    Attributes:
        items: The events. The first page starts with the anchor, which has the cursor and the hash of the last event
            that was trimmed, or zeros.
        anchor: The cursor of the anchor.
        trimmed: The same cursor, or 0 if the history policy would not have trimmed that event.
        latest: The cursor of the newest event.
        applied: The log index that the member has applied.
    """

    member: str
    region: str
    items: tuple[AuditRecord, ...]
    next: str | None
    anchor: int
    trimmed: int
    latest: int
    applied: int


@peer_call("audit/chain")
async def audit_chain(context: MemberContext, query: ChainQuery) -> ChainPage:
    """Return a part of the member's copy of the hash chain."""

    def read(txn: ReadTxn) -> ChainPage:
        found = read_changes(txn, int(query.after or -1), query.limit).records
        anchor, latest = cursor_range(txn)

        items: list[AuditRecord] = []
        size_bytes = 0
        for record in found:
            size_bytes += len(msgspec.json.encode(record))
            if items and size_bytes > MAX_REPLY_BYTES:
                break
            items.append(as_anchor(record) if record.cursor == anchor else record)

        return ChainPage(
            member=context.this_member.member,
            region=context.this_member.region,
            items=tuple(items),
            next=str(items[-1].cursor) if items and items[-1].cursor < latest else None,
            anchor=anchor,
            trimmed=_trimmed_by_policy(txn),
            latest=latest,
            applied=txn.applied,
        )

    return await context.this_member.read_local(read)


@operation("GET", "/audit/chain", Action.AUDIT, Gone)
async def list_audit_chain(services: Services, query: ChainQuery) -> ChainPage:
    """List the events exactly as one member stores them, so that their hash chain can be verified.

    The events have the values of all resources, so this also needs the permission inspect.
    """
    services.caller.authorize(Action.INSPECT)
    member = query.member or services.this_member.member
    if services.cluster.unknown([member]):
        raise MemberUnknown([member])

    (page,) = await services.cluster.call_each([member], audit_chain, query)
    if isinstance(page, UnreachableMember):
        raise MemberUnreachable(f"member {member} is unreachable: {page.reason}")
    if query.after and int(query.after) < page.anchor:
        raise Gone(Problem(f"the events up to cursor {page.anchor} have been trimmed; start again", "after"))
    return page


def as_anchor(event: AuditRecord) -> AuditRecord:
    """Return only the cursor and the hash of an event. The rest cannot be verified without the hash before it."""
    return AuditRecord(timestamp(0), "anchor", cursor=event.cursor, hash=event.hash)


def _trimmed_by_policy(txn: ReadTxn) -> int:
    """Judge the anchor by unsigned data. This reveals only careless tampering, but needs no checkpoint."""
    anchor = anchor_row(txn)
    if anchor is None:
        return 0

    policy, policy_version = history_policy(txn)
    if policy_version >= anchor.entry:  # The policy has changed since, so an earlier one may have trimmed the event.
        return anchor.cursor

    oldest_ms = clock.cluster_ms() - 1000 * policy.event_retention_seconds + clock.MAX_CLOCK_SKEW_MS
    is_too_old = anchor.time_ms < oldest_ms
    exceeds_count = anchor.cursor <= cursor_range(txn).latest - policy.max_events
    return anchor.cursor if is_too_old or exceeds_count else 0


def to_milliseconds(time: datetime) -> int:
    """Convert a time to Unix milliseconds, within the range that events can have."""
    time_ms = (time - _EPOCH) // timedelta(milliseconds=1)
    return min(max(time_ms, 0), MAX_TIME_MS)


def verify_chain(anchor: AuditRecord, events: Iterator[AuditRecord], signed: Mapping[int, str]) -> AuditRecord:
    """Check the events that follow an anchor, and return the last one, or the anchor if there is none.

    `signed` maps cursors to the hashes that checkpoints state. The caller must check that the chain reaches them.

    Raises:
        ChainBroken: an event was altered, removed or moved. The message names the first such event.
    """
    # Without a checkpoint, the hash of the anchor is known only if nothing has been trimmed.
    assumed_hash = anchor.hash if anchor.cursor else "0" * 64
    if signed.get(anchor.cursor, assumed_hash) != anchor.hash:
        raise ChainBroken(f"event {anchor.cursor}, with which the chain starts, was altered")

    previous = anchor
    confirmed = anchor.cursor
    for event in events:
        cursor = previous.cursor + 1
        if event.cursor != cursor or not _follows(previous, event):
            raise ChainBroken(_diagnose(previous, event, events))
        if signed.get(cursor, event.hash) != event.hash:
            span = f"one of the events {confirmed + 1} to {cursor}" if cursor > confirmed + 1 else f"event {cursor}"
            raise ChainBroken(f"{span} was altered, and the hashes were recomputed: checkpoint {cursor} differs")

        previous = event
        if cursor in signed:
            confirmed = cursor
    return previous


def _diagnose(previous: AuditRecord, found: AuditRecord, rest: Iterator[AuditRecord]) -> str:
    cursor = previous.cursor + 1
    if _follows(previous, found):
        return f"event {cursor} was altered: its cursor is {found.cursor}"
    if found.cursor < cursor:
        return f"event {found.cursor} is out of order: it appears after event {previous.cursor}"
    if any(_follows(previous, later) for later in islice(rest, MAX_LOOKAHEAD)):
        return f"event {cursor} was reordered: it appears later in the chain"
    if found.cursor > cursor:
        return f"event {cursor} is missing: event {found.cursor} follows event {previous.cursor}"
    return f"event {cursor} was altered: its hash does not match its content and the hash of event {previous.cursor}"


def _follows(previous: AuditRecord, event: AuditRecord) -> bool:
    """Return whether an event has the hash that it would have as the successor of `previous`."""
    with suppress(ValueError, TypeError):  # A time or a hash is malformed.
        time_ms = to_milliseconds(datetime.fromisoformat(event.time))
        head = (previous.cursor + 1, event.index, time_ms, event.type)
        origin = (event.principal, event.address, event.region)
        subject = (event.repository, event.tag, event.digest, event.previous, event.resource)
        cause = (event.detail, event.other_repository, encode_changes(event.changes))
        without_key = (*head, *origin, *subject, *cause)
        formats: list[tuple[object, ...]] = [(*without_key, event.key)]
        # The hashes of 1.0.0rc3 do not cover the key. With a separator, an added key could pass for one of those.
        if not (event.key and _has_separator(without_key)):
            formats.append(without_key)
        if _fits_short_format(event, (*head, *origin, *subject)):
            formats.append((*head, *origin, *subject, event.detail))
        return any(chain_hash(bytes.fromhex(previous.hash), fields).hex() == event.hash for fields in formats)
    return False


def _fits_short_format(event: AuditRecord, other_fields: tuple[object, ...]) -> bool:
    """Return whether an event can be from 1.0.0rc1, whose hashes end with `detail`.

    Such an event has no `changes`, and a conversion has taken its `other_repository` from the end of `detail`. No field
    may have the separator, or the two last fields of a newer event could be moved into it.
    """
    has_separator = _has_separator((*other_fields, event.detail))
    return not (has_separator or event.changes) and event.other_repository in ("", event.detail.rpartition(" ")[2])


def _has_separator(fields: tuple[object, ...]) -> bool:
    return any("\n" in str(field) for field in fields)
