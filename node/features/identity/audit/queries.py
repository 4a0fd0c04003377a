"""The events as audit records.

The rows may have been tampered with, so these queries make no assumption about their content or about gaps.
"""

from __future__ import annotations

from contextlib import closing
from functools import partial
from typing import Any, NamedTuple

from msgspec.structs import replace

from consensus.errors import InvalidName
from consensus.model.changes import decode_changes
from consensus.model.names import Digest
from consensus.state.commands.base import MAX_TIME_MS
from consensus.state.read.events import MAX_PAGE_BYTES, keys_of
from consensus.state.read.view import ReadTxn
from consensus.system import sqlite
from node.telemetry.audit import AuditRecord
from node.telemetry.logs import timestamp


class CursorRange(NamedTuple):
    """The cursors of the anchor and of the newest event."""

    anchor: int
    latest: int


class AnchorRow(NamedTuple):
    """The cursor, the log index and the time of the anchor, which is the last event that was trimmed."""

    cursor: int
    entry: int
    time_ms: int


class ChangeFilter(NamedTuple):
    """Conditions on events. The bounds are inclusive, and empty text matches every event."""

    last_cursor: int
    since_ms: int
    until_ms: int
    principal: str
    repository_prefix: str
    type_prefix: str
    hexadecimal: str  # A part of the digest or of the previous one, or of the changed values.
    tag: str
    resource: str


class FoundChanges(NamedTuple):
    """Events in order. `is_full` means that they reached the limit or MAX_PAGE_BYTES, so more may follow."""

    records: list[AuditRecord]
    is_full: bool


class _RawEvent(NamedTuple):
    """A row of the table `events`. Text is read as bytes, because it may not be valid UTF-8."""

    cursor: int
    entry: int
    time_ms: int
    type: bytes
    actor: bytes
    address: bytes
    region: bytes
    repository: bytes
    tag: bytes
    digest: bytes
    previous: bytes
    resource: bytes
    detail: bytes
    other_repository: bytes
    changes: bytes
    hash: bytes


_NUMBERS = ("cursor", "entry", "time_ms")
_COLUMNS = ", ".join(name if name in _NUMBERS else f"CAST({name} AS BLOB)" for name in _RawEvent._fields)
_EVENTS_AFTER = f"SELECT {_COLUMNS} FROM events WHERE cursor > ?"  # noqa: S608


def cursor_range(txn: ReadTxn) -> CursorRange:
    """Return the lowest and the highest cursor, or zeros if all rows are missing."""
    ((anchor, latest),) = txn.query("SELECT (SELECT min(cursor) FROM events), (SELECT max(cursor) FROM events)")
    return CursorRange(anchor or 0, latest or 0)


def anchor_row(txn: ReadTxn) -> AnchorRow | None:
    """Return the anchor, or None if all rows are missing."""
    rows = txn.query("SELECT cursor, entry, time_ms FROM events ORDER BY cursor LIMIT 1")
    return AnchorRow(*rows[0]) if rows else None


def latest_time_ms(txn: ReadTxn, after: int, last: int) -> int:
    """Return the latest time of the events after one cursor and up to another, or 0 if there are none."""
    query = "SELECT max(CAST(time_ms AS INTEGER)) FROM events WHERE cursor > ? AND cursor <= ?"
    ((time_ms,),) = txn.query(query, after, last)
    return int(time_ms or 0)


def read_changes(txn: ReadTxn, after: int, limit: int) -> FoundChanges:
    """Return up to `limit` events that follow a cursor. After -1, the first is the anchor."""
    found = txn.inspect(partial(_read_page, f"{_EVENTS_AFTER} ORDER BY cursor", (after,), limit))
    return _with_keys(txn, found)


def search_changes(txn: ReadTxn, after: int, limit: int, wanted: ChangeFilter) -> FoundChanges:
    """Return up to `limit` events that follow a cursor and pass a filter."""
    query = (
        f"{_EVENTS_AFTER} AND cursor <= ? AND time_ms BETWEEN ? AND ? AND ? IN ('', actor)"
        " AND (instr(repository, ?) = 1 OR instr(type, 'resource.') = 1) AND instr(type, ?) = 1"
        " AND instr(lower(hex(digest) || hex(previous)) || changes, ?)"
        " AND ? IN ('', tag) AND ? IN ('', resource) ORDER BY cursor"
    )
    values = (after, *wanted)  # The filter's fields are in the order of the conditions.
    found = txn.inspect(partial(_read_page, query, values, limit))
    return _with_keys(txn, found)


def _with_keys(txn: ReadTxn, found: FoundChanges) -> FoundChanges:
    keys = keys_of(txn, [record.cursor for record in found.records])
    records = [replace(record, key=keys.get(record.cursor, "")) for record in found.records]
    return FoundChanges(records, found.is_full)


def _read_page(query: str, values: tuple[Any, ...], limit: int, connection: sqlite.Connection) -> FoundChanges:
    records = []
    size_bytes = 0
    with closing(connection.execute(query, values)) as rows:
        for event in map(_RawEvent._make, rows):
            records.append(_to_record(event))
            size_bytes += len(event.changes)
            if len(records) == limit or size_bytes >= MAX_PAGE_BYTES:
                return FoundChanges(records, is_full=True)
    return FoundChanges(records, is_full=False)


def _to_record(event: _RawEvent) -> AuditRecord:
    return AuditRecord(
        cursor=event.cursor,
        index=event.entry,
        time=timestamp(min(max(event.time_ms, 0), MAX_TIME_MS)),
        type=_text(event.type),
        principal=_text(event.actor),
        address=_text(event.address),
        region=_text(event.region),
        repository=_text(event.repository),
        tag=_text(event.tag),
        digest=_digest(event.digest),
        previous=_digest(event.previous),
        resource=_text(event.resource),
        detail=_text(event.detail),
        other_repository=_text(event.other_repository),
        hash=event.hash.hex(),
        changes=decode_changes(event.changes),
    )


def _text(column: bytes) -> str:
    return column.decode(errors="replace")


def _digest(packed: bytes) -> str:
    try:
        return str(Digest.from_bytes(packed)) if packed else ""
    except InvalidName:
        return packed.hex()
