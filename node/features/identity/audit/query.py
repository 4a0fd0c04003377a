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
from typing import Annotated, NamedTuple
from weakref import WeakKeyDictionary

import msgspec
from msgspec import Meta
from msgspec.structs import replace

from consensus.errors import DECODE_ERRORS
from consensus.model import globs
from consensus.model.changes import AUDITED_KINDS, encode_changes
from consensus.model.drills import is_drill_traffic, is_for_drills
from consensus.model.projects import project_of_resource, repositories_of
from consensus.state.commands.base import MAX_TIME_MS, TimeMs
from consensus.state.read.events import redacted_detail
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.access import ALL_REPOSITORIES, Action
from node.auth.state import EXTERNAL_USER
from node.cluster.calls import MemberContext, peer_call
from node.cluster.client import UnreachableMember
from node.cluster.former_members import former_members, record_gaps
from node.cluster.this_member import ThisMember
from node.errors import InvalidRequest, Problem
from node.features.content.resources.visibility import may_read_values
from node.features.identity.audit.chain import MAX_REPLY_BYTES, to_milliseconds
from node.features.identity.audit.event_times import EventTimes
from node.features.identity.audit.files import MAX_DELAY_MS, START, AuditScan, Position, ScannedRecord, scan_files
from node.features.identity.audit.queries import ChangeFilter, cursor_range, read_changes, search_changes
from node.management.operation import operation
from node.management.services import Services
from node.schemas.api import MAX_PAGE_SIZE, ApiRequest, Limit, Time
from node.schemas.base import Schema
from node.schemas.images import DIGEST_PREFIX_PATTERN
from node.telemetry.audit import AUDIT_DIRECTORY, CATEGORIES, AuditRecord
from node.telemetry.logs import timestamp

MAX_SCANNED_EVENTS = 100_000
MAX_CURSOR_BYTES = 32_768  # Before compression, without which the cursor of a large cluster would not fit in a URL.

_Glob = Annotated[globs.TextGlob, Meta(max_length=255)]
_Text = Annotated[str, Meta(max_length=255)]
_Resource = Annotated[str, Meta(max_length=511, pattern=f"^([A-Za-z]+/[ -~]+)?{globs.END}", examples=["Quota/team"])]
_Digest = Annotated[str, Meta(pattern=f"^{DIGEST_PREFIX_PATTERN}?{globs.END}")]


class _Source(NamedTuple):
    member: str
    category: str


_LOG = _Source(member="", category="events")  # Its positions have the file number 0, and a cursor as the offset.
_EVENT_TIMES = WeakKeyDictionary[ThisMember, EventTimes]()


class AuditQuery(ApiRequest, frozen=True):
    """A request for the audit records that match all of the given filters."""

    principal: Annotated[_Text, Meta(description="The principal, such as `user:alice`.")] = ""
    repositories: Annotated[_Glob, Meta(description="A glob that the record's repository must match.")] = ""
    types: Annotated[_Glob, Meta(description="A glob that the record's type must match, such as `login.*`.")] = ""
    since: Annotated[_Text, Meta(description="The earliest time, in RFC 3339 format.")] = ""
    until: Annotated[_Text, Meta(description="The latest time, in RFC 3339 format.")] = ""
    after: Annotated[str, Meta(description="The `next` value of the previous page.")] = ""
    limit: Limit = 100
    digest: Annotated[_Digest, Meta(description="The start of a digest in `digest`, `previous` or `changes`.")] = ""
    tag: Annotated[str, Meta(max_length=128, description="The record's tag.")] = ""
    resource: Annotated[_Resource, Meta(description="A resource, as `<kind>/<name>`. Only its events match.")] = ""


class AuditPage(Schema, frozen=True):
    """One page of audit records. It can be empty although `next` is set.

    Attributes:
        unreachable: The members whose records are missing so far, with the reasons. The next page tries them again.
        lost: The members whose records are missing for good, with the times of their removal.
    """

    items: tuple[AuditRecord, ...]
    next: str | None
    unreachable: dict[str, str]
    lost: dict[str, Time] = {}  # noqa: RUF012


class AuditSearch(Schema, frozen=True, kw_only=True):
    """Filters, and the positions from which to continue, keyed by member and category."""

    principal: str = ""
    repositories: str = ""
    types: str = ""
    digest: str = ""
    tag: str = ""
    resource: str = ""
    since: str
    until: str
    positions: dict[str, dict[str, Position]]

    @property
    def times_ms(self) -> tuple[int, int]:
        """The earliest and the latest time."""
        return to_milliseconds(datetime.fromisoformat(self.since)), to_milliseconds(datetime.fromisoformat(self.until))

    def position_in(self, member: str, category: str) -> Position:
        """Return the position from which to continue in one source."""
        return self.positions.get(member, {}).get(category, START)

    def matches(self, record: AuditRecord) -> bool:
        """Return whether a record passes the filters. A drill's own traffic does only if `repositories` asks for it."""
        if is_drill_traffic(record.type, record.resource) and not is_for_drills(self.repositories):
            return False

        repository = _repositories_of(record)
        return (
            self.principal in ("", record.principal)
            and self.tag in ("", record.tag)
            and self.resource in ("", record.resource)
            and self.since <= record.time <= self.until
            and (not self.types or globs.matches((self.types,), record.type))
            and (not self.repositories or (repository != "" and globs.matches((self.repositories,), repository)))
            and (not self.digest or _names_digest(record, self.digest))
        )


def _names_digest(record: AuditRecord, prefix: str) -> bool:
    """Return whether a record or its changed values have a digest. `prefix` may lack the algorithm."""
    digests = f"{record.digest} {record.previous} {encode_changes(record.changes)}"
    return (prefix if ":" in prefix else f":{prefix}") in digests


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
        member = context.this_member.member
        data_dir = context.this_member.state_dir.parent
        sources = {}  # The directory of each, and the member that the ids of its records name.
        for former in former_members(data_dir):
            for directory in sorted((former.directory / AUDIT_DIRECTORY).glob("*")):
                sources[f"{former.directory.name}/{directory.name}"] = directory, former.directory.name
        sources |= {category: (data_dir / AUDIT_DIRECTORY / category, member) for category in CATEGORIES}

        scans = {}
        remaining_bytes = MAX_REPLY_BYTES
        for number, (name, (directory, writer)) in enumerate(sources.items(), 1):
            is_last = number == len(sources)
            max_bytes = remaining_bytes if is_last else remaining_bytes // 2
            position = search.position_in(member, name)
            scans[name] = scan_files(
                directory, writer, position, max_bytes, select=search.matches, times_ms=search.times_ms
            )
            remaining_bytes -= len(msgspec.json.encode(scans[name]))
        return MemberAuditScans(member=member, region=context.this_member.region, scans=scans)

    return await asyncio.to_thread(scan)


@operation("GET", "/audit/records", Action.AUDIT, delegated=Action.AUDIT)
async def list_audit_records(services: Services, query: AuditQuery) -> AuditPage:
    """List the changes, pulls, logins and denials of all regions, oldest first.

    A caller that may audit only some repositories gets only their records, and those of the resources of whole
    projects. The old and new values of a resource are omitted unless the caller may read that resource. A drill's own
    pushes and pulls are listed only if `repositories` starts with `meridian-drill/`.
    """
    cursor = _parse_cursor(query.after)
    since_ms = parse_time(query.since, "since", 0)
    until_ms = parse_time(query.until, "until", MAX_TIME_MS)
    by_time = AuditSearch(since=timestamp(since_ms), until=timestamp(until_ms), positions=cursor.positions)
    wanted = replace(
        by_time,
        principal=query.principal,
        repositories=query.repositories,
        types=query.types,
        digest=query.digest,
        tag=query.tag,
        resource=query.resource,
    )

    @cache
    def may_see(repositories: str) -> bool:
        return services.caller.allows(Action.AUDIT, repositories or ALL_REPOSITORIES)

    def redact(record: AuditRecord) -> AuditRecord:
        if record.changes and not may_read_values(services.resources, services.caller, record.resource):
            record = replace(record, changes=())
        other = record.other_repository
        if not other or may_see(other) or services.caller.allows(Action.PULL, other):
            return record
        return replace(record, detail=redacted_detail(record.type, record.resource), other_repository="")

    def is_listed(record: AuditRecord) -> bool:
        visible = redact(record) if query.digest else record  # A match must not reveal a hidden value.
        return wanted.matches(visible) and may_see(_repositories_of(record))

    # If the sources filtered records that are hidden from the caller, their positions would reveal which ones match.
    search = wanted if may_see(query.repositories or _project_glob(query.resource)) else by_time
    files_until_ms = None if query.resource else min(until_ms, cursor.end_ms)
    scans, unreachable = await _scan_sources(services, search, files_until_ms)
    for scan in scans.values():
        scan.records[:] = [scanned async for scanned in services.in_slices(scan.records) if is_listed(scanned.record)]

    oldest = _take_oldest(list(scans.values()), query.limit)
    records = tuple(map(redact, oldest))
    expired_ms = clock.cluster_ms() - int(1000 * services.config.audit.max_age_seconds)
    gaps = await services.read_local(partial(record_gaps, since_ms=max(since_ms, expired_ms)))
    lost = {} if query.resource else {gap.member: timestamp(gap.until_ms) for gap in gaps}
    return AuditPage(items=records, next=_next_cursor(cursor, scans), unreachable=unreachable, lost=lost)


def _repositories_of(record: AuditRecord) -> str:
    """Return a record's repository, or the glob of the project whose resource it is about, or ""."""
    return record.repository or _project_glob(record.resource)


def _project_glob(resource: str) -> str:
    kind, _, name = resource.partition("/")
    if kind not in AUDITED_KINDS or kind == EXTERNAL_USER:  # Such a name has a provider.
        return ""
    project = project_of_resource(kind, name)
    return repositories_of(project) if project else ""


async def _scan_sources(
    services: Services, search: AuditSearch, files_until_ms: int | None
) -> tuple[dict[_Source, AuditScan], dict[str, str]]:
    """Return a scan of each source, and the reason for each member that is unreachable. None skips the files."""
    await services.read(cursor_range)  # From now on, the local state has every acknowledged change.
    event_times = _EVENT_TIMES.setdefault(services.this_member, EventTimes())
    scans = {_LOG: await services.read_local(partial(_scan_events, search, event_times))}
    if files_until_ms is None:
        return scans, {}

    unreachable = {}
    file_search = replace(search, until=timestamp(files_until_ms))
    for reply in await services.cluster.call_all(audit_requests, file_search):
        if isinstance(reply, UnreachableMember):
            unreachable[reply.member] = reply.reason
        else:
            scans |= {_Source(reply.member, category): scan for category, scan in reply.scans.items()}
    return scans, unreachable


def _next_cursor(cursor: _Cursor, scans: dict[_Source, AuditScan]) -> str | None:
    """Advance a cursor to the records that are left in the scans, and encode it. Return None after the last page."""
    has_more = any(scan.records or scan.reached is not None for scan in scans.values())
    if not has_more:
        return None

    for (member, category), scan in scans.items():
        position = scan.records[0].position if scan.records else scan.end
        if position != START:
            cursor.positions.setdefault(member, {})[category] = position

    compressed = zlib.compress(msgspec.msgpack.encode(cursor))
    return base64.urlsafe_b64encode(compressed).decode()


def parse_time(text: str, field: str, default_ms: int) -> int:
    """Return the RFC 3339 time in a request's field in Unix milliseconds. Raises InvalidRequest."""
    if not text:
        return default_ms
    try:
        return to_milliseconds(msgspec.convert(text, Annotated[datetime, Meta(tz=True)]))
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


def _scan_events(search: AuditSearch, event_times: EventTimes, txn: ReadTxn) -> AuditScan:
    anchor, latest = cursor_range(txn)
    _, cursor = search.position_in(_LOG.member, _LOG.category)
    since_ms, until_ms = search.times_ms
    after = event_times.skip_older(txn, max(anchor, cursor), since_ms)
    wanted = ChangeFilter(
        last_cursor=min(latest, after + MAX_SCANNED_EVENTS),
        since_ms=since_ms,
        until_ms=until_ms,
        principal=search.principal,
        repository_prefix=globs.literal_prefix(search.repositories),
        type_prefix=globs.literal_prefix(search.types),
        hexadecimal=search.digest.rpartition(":")[2],
        tag=search.tag,
        resource=search.resource,
    )
    found, is_full = search_changes(txn, after, MAX_PAGE_SIZE, wanted)

    end_cursor = found[-1].cursor if is_full else wanted.last_cursor
    reached = None
    if end_cursor < latest:
        last_scanned = read_changes(txn, after=end_cursor - 1, limit=1).records
        reached = max(record.time for record in found + last_scanned)

    records = [ScannedRecord((0, record.cursor - 1), record) for record in found if search.matches(record)]
    return AuditScan(records=records, end=(0, end_cursor), reached=reached)


def _take_oldest(scans: list[AuditScan], limit: int) -> tuple[AuditRecord, ...]:
    """Remove and return up to `limit` records, but only up to the time to which every source has been scanned."""
    reached = min((scan.reached for scan in scans if scan.reached is not None), default=timestamp(MAX_TIME_MS))
    # The heap has the time of the first record of each scan, and the number of that scan.
    heads = [(scan.records[0].record.time, number) for number, scan in enumerate(scans) if scan.records]
    heapq.heapify(heads)

    taken: list[AuditRecord] = []
    while heads and len(taken) < limit:
        time, number = heapq.heappop(heads)
        if time > reached:
            break

        remaining = scans[number].records
        taken.append(remaining.pop(0).record)
        if remaining:
            heapq.heappush(heads, (remaining[0].record.time, number))
    return tuple(taken)
