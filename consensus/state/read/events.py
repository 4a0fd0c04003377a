"""The event table: one event for each change that an applied command made, in log order.

An event's cursor is its sequence number, starting at 1. It is the same on every member and has no gaps. Each event has
a hash that chains it to the one before. The first row of the table is not an event but the anchor of that chain: the
last event that was trimmed, or a row of zeros.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Collection, Iterator, Sequence
from enum import StrEnum
from functools import cache, lru_cache
from itertools import islice
from os.path import commonprefix
from typing import Any, NamedTuple

import msgspec

from consensus.errors import CursorExpired, CursorUnknown
from consensus.model import globs
from consensus.model.changes import FieldChange, decode_changes
from consensus.model.drills import is_drill_traffic, is_for_drills
from consensus.model.names import Digest
from consensus.state.read.repository_names import name_periods
from consensus.state.read.view import ReadTxn
from consensus.system.clock import MAX_CLOCK_SKEW_MS
from consensus.version import PULLS_AND_TRANSFERS_VERSION

MAX_SCANNED = 5000  # Rows examined for one filtered page, which takes a few milliseconds.
MAX_PAGE_BYTES = 512 * 1024  # A page ends early once its old and new values have this size.
_NOTABLE_TYPES = ("tag.", "manifest.deleted", "vulnerability.", "activity.", "signature.rejected", "scan.failed")

_COLUMNS = (
    "cursor, entry, time_ms, type, actor, address, region, repository, tag, digest, previous, resource, detail,"
    " other_repository, hash"
)
_RESOURCE_NAME = "substr(resource, instr(resource, '/') + 1)"
# The project of an event's repository or resource, or "". This must be the expression of the index `events_by_project`.
EVENT_PROJECT = (
    "CASE WHEN repository <> '' THEN substr(repository, 1, instr(repository, '/') - 1)"
    " WHEN instr(type, 'resource.') <> 1 THEN ''"
    f" WHEN instr(resource, 'Project/') = 1 THEN {_RESOURCE_NAME}"
    f" ELSE substr({_RESOURCE_NAME}, 1, instr({_RESOURCE_NAME}, '/') - 1) END"
)
_SELECT = f"SELECT {_COLUMNS} FROM events"  # noqa: S608
_CANDIDATES = (
    "SELECT cursor, repository, type, resource FROM {rows} AND instr(repository, ?4) = 1 AND instr(type, ?5) = 1"
    " ORDER BY cursor"
)
# One JSON value is faster than many rows in a thread, where each row takes the global interpreter lock.
# The last value of a row is whether it has the wanted tag and digest. A packed digest starts with its algorithm.
_CANDIDATES_AS_JSON = (
    "SELECT json_group_array(json_array(cursor, repository, type, actor, resource, ?7 IN ('', tag) AND (?8 = ''"
    " OR ?8 IN (substr(hex(digest), 3, length(?8)), substr(hex(previous), 3, length(?8)))))) FROM {rows}"
    " AND instr(repository, ?4) = 1 AND instr(type, ?5) = 1 AND ?6 IN ('', actor)"
)
_ALL_ROWS = "events WHERE cursor > ?1 AND cursor <= ?2 AND ?3 IS NULL"
_ROWS_OF_PROJECTS = (
    "events INDEXED BY events_by_project WHERE cursor > ?1 AND cursor <= ?2"  # noqa: S608
    f" AND {EVENT_PROJECT} IN (SELECT value FROM json_each(?3))"
)


class EventType(StrEnum):
    """The kinds of change that create events."""

    MANIFEST_PUSHED = "manifest.pushed"
    MANIFEST_DELETED = "manifest.deleted"
    MANIFEST_RESTORED = "manifest.restored"
    MANIFEST_PURGED = "manifest.purged"
    BLOB_PURGED = "blob.purged"
    TAG_SET = "tag.set"
    TAG_DELETED = "tag.deleted"
    REPOSITORY_RENAMED = "repository.renamed"
    REPOSITORY_DELETED = "repository.deleted"
    REPOSITORY_RESTORED = "repository.restored"
    REPOSITORY_DESCRIBED = "repository.described"
    IMAGE_REPLICATED = "image.replicated"
    SCAN_CATALOGED = "scan.cataloged"
    SCAN_COMPLETED = "scan.completed"
    SCAN_FAILED = "scan.failed"
    VULNERABILITY_FOUND = "vulnerability.found"
    ADVISORIES_UPDATED = "advisories.updated"
    SIGNATURE_VERIFIED = "signature.verified"
    SIGNATURE_REJECTED = "signature.rejected"
    ACTIVITY_UNUSUAL = "activity.unusual"
    BLOB_DELETED = "blob.deleted"
    RESOURCE_APPLIED = "resource.applied"
    RESOURCE_DELETED = "resource.deleted"
    RESOURCE_EXPIRING = "resource.expiring"
    DRILL_STARTED = "drill.started"
    DRILL_FINISHED = "drill.finished"
    DRILL_SKIPPED = "drill.skipped"
    BACKUP_VERIFIED = "backup.verified"
    CLUSTER_UPGRADED = "cluster.upgraded"
    CLUSTER_MIGRATED = "cluster.migrated"
    MEMBER_ADDED = "member.added"
    MEMBER_UPDATED = "member.updated"
    MEMBER_REMOVED = "member.removed"


class Event(NamedTuple):
    """One change. Text fields that do not apply to its type are empty.

    `entry` is the log index of the command. `digest` is what was pushed or deleted, or the new target of a tag.
    `previous` is the former target of a tag that was moved or deleted. `resource` is `<kind>/<name>`.
    `other_repository` is a repository that `detail` names, such as the source of a promotion.
    The old and new values of a resource are read separately, with `changes_of`, and the key with `keys_of`.
    """

    cursor: int
    entry: int
    time_ms: int
    type: str
    actor: str
    address: str
    region: str
    repository: str
    tag: str
    digest: str
    previous: str
    resource: str
    detail: str
    other_repository: str
    hash: bytes


class EventTime(NamedTuple):
    """The cursor and the Unix time of an event."""

    cursor: int
    time_ms: int


class EventBatch(NamedTuple):
    """Events in order, the cursor from which to continue, and whether the table has rows beyond that cursor."""

    events: list[Event]
    cursor: int
    more: bool


def chain_hash(previous_hash: bytes, fields: Sequence[object]) -> bytes:
    """Return the SHA-256 of the previous hash followed by an event's other fields, as UTF-8 joined by newlines."""
    return hashlib.sha256(previous_hash + "\n".join(map(str, fields)).encode()).digest()


def anchor(txn: ReadTxn) -> Event:
    """Return the last event that was trimmed. Its cursor and time are 0 if none was."""
    return _event(txn.unobserved_rows(f"{_SELECT} ORDER BY cursor LIMIT 1")[0])


def latest_cursor(txn: ReadTxn) -> int:
    """Return the cursor of the newest event, or 0 if there has been none."""
    ((cursor, entry),) = txn.unobserved_rows("SELECT cursor, entry FROM events ORDER BY cursor DESC LIMIT 1")
    txn.observe(entry)
    return int(cursor)


def read_events(  # noqa: PLR0913
    txn: ReadTxn,
    after: int | None,
    limit: int,
    *,
    repositories: str = "",
    types: str = "",
    is_visible: Callable[[str], bool] | None = None,
    is_own_resource: Callable[[str], bool] = lambda _: False,
    until: int | None = None,
    projects: Collection[str] | None = None,
) -> EventBatch:
    """Return up to `limit` events that follow the cursor `after`, or the oldest ones if it is None.

    `repositories` and `types` are optional globs, and `is_visible` is an optional test of an event's repository, or
    of a glob. At most MAX_SCANNED rows are examined, so a filtered batch can be empty although `more` is true.
    Events beyond the cursor `until` are left for the next batch. The changes to a resource are also visible if its
    `KIND/NAME` passes `is_own_resource`. If all visible events are in some `projects`, no others are read.

    Raises:
        CursorExpired: some of the events that follow `after` have been trimmed.
        CursorUnknown: `after` is beyond the newest event.
    """
    oldest = anchor(txn).cursor
    latest = latest_cursor(txn)
    after = oldest if after is None else after
    if after < oldest:
        raise CursorExpired(f"cursor {after} has expired: the events up to cursor {oldest} have been trimmed")
    if after > latest:
        raise CursorUnknown(f"cursor {after} does not exist in this cluster: the newest event has cursor {latest}")

    is_filtered = bool(repositories or types or is_visible)
    upto = min(latest, after + (MAX_SCANNED if is_filtered else limit))
    if until is not None:
        upto = min(upto, max(after, until))
    if is_filtered:
        prefixes = (globs.literal_prefix(repositories), globs.literal_prefix(types))
        rows = _select_between(txn, _CANDIDATES, after, upto, projects, *_query_filters(prefixes, is_visible))
        if is_visible:
            rows = [
                (cursor, name, type_, resource)
                for cursor, name, type_, resource in rows
                if is_visible(name) or (type_.startswith("resource.") and is_own_resource(resource))
            ]
        selected = [
            cursor for cursor, name, type_, _ in rows if _matches(repositories, name) and _matches(types, type_)
        ]
        if len(selected) > limit:
            upto = selected[limit - 1]
        found = txn.unobserved_rows_in(f"{_SELECT} WHERE cursor IN", selected[:limit])
    else:
        found = txn.unobserved_rows(f"{_SELECT} WHERE cursor > ? AND cursor <= ?", after, upto)
    return EventBatch(sorted(map(_event, found)), upto, upto < latest)


def changes_of(txn: ReadTxn, cursors: Sequence[int]) -> dict[int, tuple[FieldChange, ...]]:
    """Return the old and new values of events by cursor. Those beyond MAX_PAGE_BYTES are left out."""
    found = {}
    size_bytes = 0
    for cursor in cursors:
        rows = txn.unobserved_rows("SELECT CAST(changes AS BLOB) FROM events WHERE cursor = ?", cursor)
        encoded = rows[0][0] if rows else b""  # The event may just have been trimmed.
        found[cursor] = decode_changes(encoded)
        size_bytes += len(encoded)
        if size_bytes >= MAX_PAGE_BYTES:
            break
    return found


def keys_of(txn: ReadTxn, cursors: Sequence[int]) -> dict[int, str]:
    """Return the ids of the keys that made changes, by the cursor of the event. Other events are left out."""
    if txn.cluster_version < PULLS_AND_TRANSFERS_VERSION:
        return {}
    rows = txn.unobserved_rows_in("SELECT cursor, CAST(key AS BLOB) FROM event_keys WHERE cursor IN", cursors)
    return {cursor: key.decode(errors="replace") for cursor, key in rows}


def upcoming_repositories(txn: ReadTxn, after: int | None, projects: Collection[str] | None) -> tuple[list[str], int]:
    """Return the repositories of the events that a filtered `read_events` examines, and the last of their cursors.

    A caller can decide which of them it wants outside the transaction. The name of an event without one is "".
    """
    start = anchor(txn).cursor if after is None else after
    until = min(latest_cursor(txn), start + MAX_SCANNED)
    rows = _select_between(txn, "SELECT repository FROM {rows}", min(start, until), until, projects)
    return list(dict.fromkeys(name for (name,) in rows)), until


def is_routine(event_type: str, actor: str) -> bool:
    """Return whether an event is the cluster's own routine work, such as a checkpoint, a scan or a copy.

    A change to a tag, a deletion and an alert are never routine. Neither is an operator's request on a node's socket.
    """
    is_system = not actor or (actor.startswith("system:") and actor != "system:socket")
    return is_system and not event_type.startswith(_NOTABLE_TYPES)


def recent_events(  # noqa: PLR0913
    txn: ReadTxn,
    before: int | None,
    limit: int,
    *,
    repositories: str,
    types: str,
    actor: str,
    is_visible: Callable[[str], bool],
    is_own_resource: Callable[[str], bool] = lambda _: False,
    hide_routine: bool = False,
    tag: str = "",
    digest: str = "",
    projects: Collection[str] | None = None,
) -> tuple[list[Event], int | None]:
    """Return up to `limit` events that precede the cursor `before`, newest first, and the next value of `before`.

    The filters are those of `read_events`, and an optional actor, tag and start of a digest. The name of one
    repository also selects its events under former names. Up to 10 * MAX_SCANNED rows are examined, which is too slow
    for an event loop. The next value is None if no older event remains. A drill's own pushes are left out, unless
    `repositories` asks for them.
    """
    oldest = anchor(txn).cursor
    latest = latest_cursor(txn)
    upto = latest if before is None else min(before - 1, latest)
    selected = list[int]()
    former = _former_names(txn, repositories, is_visible)
    prefix = commonprefix([globs.literal_prefix(repositories), *former])  # noqa: RUF071 (These are not paths.)
    filters = _query_filters((prefix, globs.literal_prefix(types), actor), is_visible)
    image = (tag, digest.rpartition(":")[2].upper())
    is_wanted = cache(lambda name: is_visible(name) and _matches(repositories, name))
    is_wanted_resource = cache(lambda resource: not repositories and is_own_resource(resource))
    for start in _window_starts(upto, max(oldest, upto - 10 * MAX_SCANNED), first_size=2 * limit):
        ((encoded,),) = _select_between(txn, _CANDIDATES_AS_JSON, start, upto, projects, *filters, *image)
        rows = sorted(msgspec.json.decode(encoded), reverse=True)
        matches = (
            cursor
            for cursor, name, type_, event_actor, resource, has_image in rows
            if is_wanted(name)
            or (name in former and any(cursor in period for period in former[name]))
            or (type_.startswith("resource.") and is_wanted_resource(resource))
            if has_image and actor in ("", event_actor) and _matches(types, type_)
            if not (hide_routine and is_routine(type_, event_actor))
            if is_for_drills(repositories) or not is_drill_traffic(type_, resource)
        )
        selected += islice(matches, limit + 1)
        upto = start
        if len(selected) > limit:
            break

    found = sorted(map(_event, txn.unobserved_rows_in(f"{_SELECT} WHERE cursor IN", selected[:limit])), reverse=True)
    if len(selected) > limit:
        return found, selected[limit - 1]
    next_before = upto + 1 if upto > oldest else None
    return found, next_before


def _window_starts(upto: int, lowest: int, first_size: int) -> Iterator[int]:
    """Split the cursors from `upto` down to `lowest` into windows, whose size doubles until it is MAX_SCANNED."""
    size = first_size
    while upto > lowest:
        size = min(size, MAX_SCANNED)
        upto = max(lowest, upto - size)
        yield upto
        size *= 2


def _select_between(
    txn: ReadTxn, query: str, after: int, upto: int, projects: Collection[str] | None, *values: object
) -> list[Any]:
    """Run a query whose `{rows}` are the events after one cursor and up to another. Its own values start at `?4`."""
    if projects is None:
        return txn.unobserved_rows(query.format(rows=_ALL_ROWS), after, upto, None, *values)
    encoded = msgspec.json.encode(list(projects)).decode()
    return txn.unobserved_rows(query.format(rows=_ROWS_OF_PROJECTS), after, upto, encoded, *values)


def _former_names(txn: ReadTxn, repositories: str, is_visible: Callable[[str], bool]) -> dict[str, list[range]]:
    """Return the visible former names of a visible repository, with the cursors at which it had them."""
    former: dict[str, list[range]] = {}
    if repositories and not globs.has_wildcard(repositories) and is_visible(repositories):
        for period in islice(name_periods(txn, repositories), 1, None):
            if is_visible(period.name):
                former.setdefault(period.name, []).append(range(period.after + 1, period.before))
    return former


def project_events(txn: ReadTxn, project: str, after: int, limit: int) -> list[Event]:
    """Return up to `limit` events of a project's repositories and resources that follow the cursor `after`.

    The time taken does not depend on the events of other projects.
    """
    query = f"{_SELECT} WHERE {EVENT_PROJECT} = ? AND cursor > ? ORDER BY cursor LIMIT ?"
    return [_event(row) for row in txn.query(query, project, max(after, anchor(txn).cursor), limit)]


def projects_with_events(txn: ReadTxn, after: int) -> tuple[set[str], int]:
    """Return the projects of up to MAX_SCANNED events that follow the cursor `after`, and the last cursor examined."""
    upto = min(latest_cursor(txn), max(after, anchor(txn).cursor) + MAX_SCANNED)
    query = f"SELECT {EVENT_PROJECT} FROM events NOT INDEXED WHERE cursor > ? AND cursor <= ?"  # noqa: S608
    return {project for (project,) in txn.unobserved_rows(query, after, upto)}, upto


def tag_history(txn: ReadTxn, repository: str, tag: str, before: int | None, limit: int) -> list[Event]:
    """Return up to `limit` changes to a tag that precede the cursor `before`, newest first, across renames."""
    query = (
        f"{_SELECT} WHERE repository = ? AND tag = ? AND tag <> '' AND type GLOB 'tag.*' AND cursor > ? AND cursor < ?"
        " ORDER BY cursor DESC LIMIT ?"
    )
    latest = latest_cursor(txn)  # This also records the mod index of the result.
    end = latest + 1 if before is None else before
    oldest = anchor(txn).cursor
    rows: list[Sequence[object]] = []
    for period in name_periods(txn, repository):
        rows += txn.unobserved_rows(
            query, period.name, tag, max(oldest, period.after), min(end, period.before), limit - len(rows)
        )
        if len(rows) == limit:
            break
    return [_event(row) for row in rows]


def cursor_at(txn: ReadTxn, time_ms: int, now_ms: int) -> int:
    """Return the cursor of the last event that had happened at a Unix time in milliseconds. This scans all events.

    The search starts at the event with the closest earlier time, so events from a wrong clock elsewhere in the log do
    not matter. It ends before the next event that is dated between that time and `now_ms`. The real time of any event
    in between is unknown, and a rollback does not undo it.

    Raises:
        CursorExpired: events after that time have been trimmed.
    """
    plausible_ms = now_ms + MAX_CLOCK_SKEW_MS
    query = "SELECT max(cursor) FROM events WHERE time_ms = (SELECT max(time_ms) FROM events WHERE time_ms <= ?)"
    ((closest,),) = txn.query(query, time_ms)
    if closest is None or time_ms < anchor(txn).time_ms <= plausible_ms:
        raise CursorExpired("the events after that time have been trimmed, so the tags of that time are unknown")

    query = "SELECT min(cursor) FROM events WHERE cursor > ? AND time_ms > ? AND time_ms <= ?"
    ((following,),) = txn.query(query, closest, time_ms, plausible_ms)
    return latest_cursor(txn) if following is None else int(following) - 1


def expiry_cutoff(txn: ReadTxn, before_ms: int, now_ms: int) -> int:
    """Return the latest Unix time in milliseconds, at most `before_ms`, up to which all changes are really that old.

    A change that follows a more recent event in the log was dated by a slow clock. This scans all events.
    """
    query = (
        "SELECT min(time_ms) FROM events"
        " WHERE cursor > (SELECT min(cursor) FROM events WHERE time_ms > ? AND time_ms <= ?)"
    )
    ((earliest_ms,),) = txn.query(query, before_ms, now_ms + MAX_CLOCK_SKEW_MS)
    return before_ms if earliest_ms is None else max(0, min(before_ms, int(earliest_ms) - 1))


def targets_at(txn: ReadTxn, repository: str, cursor: int) -> dict[str, Digest | None]:
    """Return the target that each tag had after the event at `cursor`, for the tags that have changed since then.

    The target is None if the tag did not exist. The time taken is proportional to the repository's tag events.
    """
    query = (
        "SELECT tag, previous, min(cursor) FROM events WHERE repository = ? AND tag <> '' AND type GLOB 'tag.*'"
        " AND +cursor > ? AND +cursor < ? GROUP BY tag"  # The plus signs make SQLite search by repository.
    )
    rows = []
    for period in name_periods(txn, repository):  # The oldest change to a tag comes last, and replaces the others.
        rows += txn.query(query, period.name, max(cursor, period.after), period.before)
        if period.after <= cursor:
            break
    return {tag: Digest.from_bytes(previous) if previous else None for tag, previous, _ in rows}


def tag_actors(txn: ReadTxn, repository: str, cursor: int) -> set[tuple[str, str]]:
    """Return each tag that has changed since the event at `cursor`, paired with each actor that has changed it."""
    query = (
        "SELECT tag, group_concat(actor, char(10)) FROM events WHERE repository = ? AND tag <> ''"
        " AND type GLOB 'tag.*' AND +cursor > ? AND +cursor < ? GROUP BY tag"
    )
    pairs: set[tuple[str, str]] = set()
    for period in name_periods(txn, repository):
        rows = txn.query(query, period.name, max(cursor, period.after), period.before)
        pairs.update((tag, actor) for tag, actors in rows for actor in actors.split("\n"))
    return pairs


def event_times(txn: ReadTxn, after: int, limit: int) -> list[EventTime]:
    """Return the cursor and the time of up to `limit` events that follow the cursor `after`."""
    rows = txn.query("SELECT cursor, time_ms FROM events WHERE cursor > ? ORDER BY cursor LIMIT ?", after, limit)
    return [EventTime(*row) for row in rows]


def controller_cursor(txn: ReadTxn, controller: str) -> int | None:
    """Return the cursor of the last event that a controller has handled, or None if it has saved none."""
    rows = txn.query("SELECT cursor FROM cursors WHERE controller = ?", controller)
    return rows[0][0] if rows else None


def redacted_detail(event_type: str, resource: str) -> str:
    """Return the detail to show in place of an event's own to a caller who may not see its `other_repository`."""
    if event_type == EventType.ACTIVITY_UNUSUAL:
        _, _, principal = resource.partition("/")
        return f"{principal} moved a release tag in a hidden repository"
    return "renamed" if event_type == EventType.REPOSITORY_RENAMED else "promoted"


def redact(event: Event, is_visible: Callable[[str], bool]) -> Event:
    """Return an event that does not name its other repository, unless that one is visible."""
    if not event.other_repository or is_visible(event.other_repository):
        return event
    return event._replace(detail=redacted_detail(event.type, event.resource), other_repository="")


def _query_filters(filters: tuple[str, ...], is_visible: Callable[[str], bool] | None) -> tuple[str, ...]:
    """Return the filters that SQLite may apply before the test of visibility. The first is a repository prefix.

    If a filter could select hidden events, the time that the query takes would reveal whether it matches any.
    """
    prefix = filters[0]
    selects_only_visible = is_visible is None or (is_visible(f"{prefix}**") and (bool(prefix) or is_visible("")))
    return filters if selects_only_visible else ("",) * len(filters)


@lru_cache(maxsize=1024)
def _matches(pattern: str, text: str) -> bool:
    return not pattern or (bool(text) and globs.matches((pattern,), text))


def _event(row: Sequence[object]) -> Event:
    event = Event._make(row)
    return event._replace(digest=_unpack_digest(event.digest), previous=_unpack_digest(event.previous))


def _unpack_digest(packed: object) -> str:
    return str(Digest.from_bytes(packed)) if isinstance(packed, bytes) and packed else ""
