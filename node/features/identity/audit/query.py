"""The query of the audit trail, which merges the events in the log with the audit files of every member.

The events are one source, and each category of each member is another. A page's cursor holds a position in every
source, so no record is repeated or skipped, even if clocks differ or a member is unreachable for a while.
"""

from __future__ import annotations

import asyncio
import base64
import heapq
import zlib
from datetime import datetime
from functools import cache, partial
from itertools import islice, takewhile
from typing import Annotated

import msgspec
from msgspec import Meta

from consensus.errors import DECODE_ERRORS
from consensus.model import globs
from consensus.state.commands import MAX_TIME_MS, TimeMs
from consensus.state.view import ReadTxn
from consensus.system import clock
from node.access import ALL_REPOSITORIES, Action
from node.cluster.calls import MemberContext, peer_call
from node.cluster.client import UnreachableMember
from node.errors import InvalidRequest, Problem
from node.features.identity.audit.chain import MAX_REPLY_BYTES, cursor_range, read_changes, to_milliseconds
from node.features.identity.audit.files import MAX_DELAY_MS, START, AuditScan, Position, scan_files
from node.management.operation import operation
from node.management.services import Services
from node.schemas.api import MAX_PAGE_SIZE, ApiRequest, Limit
from node.schemas.base import Schema
from node.telemetry.audit import AUDIT_DIRECTORY, CATEGORIES, AuditRecord
from node.telemetry.logs import timestamp

MAX_SCANNED_EVENTS = 100_000
MAX_CURSOR_BYTES = 32_768  # Before compression, without which the cursor of a large cluster would not fit in a URL.

_LOG = ("", "events")  # The source that is not a member and a category.
_Text = Annotated[str, Meta(max_length=255)]


class AuditQuery(ApiRequest, frozen=True):
    """A request for the audit records that match all of the given filters."""

    principal: Annotated[_Text, Meta(description="The principal, such as `user:alice`.")] = ""
    repositories: Annotated[_Text, Meta(description="A glob that the record's repository must match.")] = ""
    types: Annotated[_Text, Meta(description="A glob that the record's type must match, such as `login.*`.")] = ""
    since: Annotated[_Text, Meta(description="The earliest time, in RFC 3339 format.")] = ""
    until: Annotated[_Text, Meta(description="The latest time, in RFC 3339 format.")] = ""
    after: Annotated[str, Meta(description="The `next` value of the previous page.")] = ""
    limit: Limit = 100


class AuditPage(Schema, frozen=True):
    """One page of audit records. It can be empty although `next` is set.

    Attributes:
        unreachable: The members whose records are missing so far, with the reasons. The next page tries them again.
    """

    items: tuple[AuditRecord, ...]
    next: str | None
    unreachable: dict[str, str]


class AuditSearch(Schema, frozen=True, kw_only=True):
    """Filters, and the positions from which to continue, keyed by member and category."""

    principal: str = ""
    repositories: str = ""
    types: str = ""
    since: str
    until: str
    positions: dict[str, dict[str, Position]]

    @property
    def times_ms(self) -> tuple[int, int]:
        """The earliest and the latest time."""
        return to_milliseconds(datetime.fromisoformat(self.since)), to_milliseconds(datetime.fromisoformat(self.until))

    def matches(self, record: AuditRecord) -> bool:
        """Return whether a record passes the filters."""
        name = record.repository
        return (
            self.principal in ("", record.principal)
            and self.since <= record.time <= self.until
            and (not self.types or globs.matches((self.types,), record.type))
            and (not self.repositories or (name != "" and globs.matches((self.repositories,), name)))
        )


class MemberAuditScans(Schema, frozen=True):
    """A scan of each category of one member's audit files."""

    member: str
    region: str
    scans: dict[str, AuditScan]


class _Cursor(msgspec.Struct, array_like=True):
    """`end_ms` excludes the requests that arrive long after the first page, so that the list ends on a busy cluster."""

    end_ms: TimeMs
    positions: dict[str, dict[str, Position]]


@peer_call("audit/requests")
async def audit_requests(context: MemberContext, search: AuditSearch) -> MemberAuditScans:
    """Search a part of each category of the member's audit files."""

    def scan() -> MemberAuditScans:
        scans = {}
        remaining = MAX_REPLY_BYTES
        positions = search.positions.get(context.this_member.member, {})
        for done, category in enumerate(CATEGORIES):
            directory = context.this_member.state_dir.parent / AUDIT_DIRECTORY / category
            position = positions.get(category, START)
            share = remaining // min(2, len(CATEGORIES) - done)
            scans[category] = scan_files(
                directory, context.this_member.member, position, share, select=search.matches, times_ms=search.times_ms
            )
            remaining -= len(msgspec.json.encode(scans[category]))
        return MemberAuditScans(member=context.this_member.member, region=context.this_member.region, scans=scans)

    return await asyncio.to_thread(scan)


@operation("GET", "/audit/records", Action.AUDIT, delegated=Action.AUDIT)
async def list_audit_records(services: Services, query: AuditQuery) -> AuditPage:
    """List the changes, pulls, logins and denials of all regions, oldest first.

    A caller that may audit only some repositories gets only their records.
    """
    cursor = _parse_cursor(query.after)
    since_ms = _parse_time(query.since, "since", 0)
    until_ms = _parse_time(query.until, "until", MAX_TIME_MS)
    search = AuditSearch(since=timestamp(since_ms), until=timestamp(until_ms), positions=cursor.positions)
    wanted = msgspec.structs.replace(
        search, principal=query.principal, repositories=query.repositories, types=query.types
    )
    may_see = cache(lambda glob: services.caller.allows(Action.AUDIT, glob or ALL_REPOSITORIES))
    # If the sources filtered records that are hidden from the caller, their positions would reveal which ones match.
    search = wanted if may_see(query.repositories) else search
    await services.read(cursor_range)  # From now on, the local state has every acknowledged change.
    scans = {_LOG: await services.this_member.read(partial(_scan_events, search))}
    unreachable = {}
    search = msgspec.structs.replace(search, until=timestamp(min(until_ms, cursor.end_ms)))
    for reply in await services.cluster.call_all(audit_requests, search):
        if isinstance(reply, UnreachableMember):
            unreachable[reply.member] = reply.reason
        else:
            scans |= {(reply.member, category): scan for category, scan in reply.scans.items()}
    for scan in scans.values():
        scan.records[:] = [each for each in scan.records if wanted.matches(each[1]) and may_see(each[1].repository)]
    items = _take_oldest(list(scans.values()), query.limit)
    for (member, category), scan in scans.items():
        if (position := scan.records[0][0] if scan.records else scan.end) != START:
            cursor.positions.setdefault(member, {})[category] = position
    has_more = any(scan.records or scan.reached is not None for scan in scans.values())
    after = base64.urlsafe_b64encode(zlib.compress(msgspec.msgpack.encode(cursor))).decode() if has_more else None
    return AuditPage(items=items, next=after, unreachable=unreachable)


def _parse_time(text: str, field: str, default_ms: int) -> int:
    try:
        return to_milliseconds(msgspec.convert(text, Annotated[datetime, Meta(tz=True)])) if text else default_ms
    except msgspec.ValidationError as error:
        raise InvalidRequest(Problem("expected a time such as 2026-01-31T12:00:00Z", field)) from error


def _parse_cursor(text: str) -> _Cursor:
    if not text:
        return _Cursor(clock.cluster_ms() + MAX_DELAY_MS, {})
    try:
        packed = zlib.decompressobj().decompress(base64.urlsafe_b64decode(text), MAX_CURSOR_BYTES)
        return msgspec.msgpack.decode(packed, type=_Cursor)
    except (*DECODE_ERRORS, ValueError, zlib.error) as error:
        raise InvalidRequest(Problem("this is not the `next` value of a page", "after")) from error


def _scan_events(search: AuditSearch, txn: ReadTxn) -> AuditScan:
    anchor, latest = cursor_range(txn)
    after = max(anchor, search.positions.get(_LOG[0], {}).get(_LOG[1], START)[1])
    upto = min(latest, after + MAX_SCANNED_EVENTS)
    condition = (
        "cursor <= ? AND time_ms BETWEEN ? AND ? AND ? IN ('', actor) AND instr(repository, ?) = 1"
        " AND instr(type, ?) = 1"
    )
    prefixes = map(globs.literal_prefix, (search.repositories, search.types))
    found = read_changes(txn, after, MAX_PAGE_SIZE, condition, upto, *search.times_ms, search.principal, *prefixes)
    upto = found[-1].cursor if len(found) == MAX_PAGE_SIZE else upto
    reached = max(each.time for each in [*found, *read_changes(txn, upto - 1, 1)]) if upto < latest else None
    records = [((0, each.cursor - 1), each) for each in found if search.matches(each)]
    return AuditScan(records=records, end=(0, upto), reached=reached)


def _take_oldest(scans: list[AuditScan], limit: int) -> tuple[AuditRecord, ...]:
    """Remove and return up to `limit` records, but only up to the time to which every source has been scanned."""
    reached = min((scan.reached for scan in scans if scan.reached is not None), default=timestamp(MAX_TIME_MS))
    sources = [[(record.time, scan) for _, record in scan.records] for scan in scans]
    merged = takewhile(lambda each: each[0] <= reached, heapq.merge(*sources, key=lambda each: each[0]))
    return tuple(scan.records.pop(0)[1] for _, scan in islice(merged, limit))
