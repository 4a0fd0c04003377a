"""The earlier and later names of a repository, according to the events of its renames.

Events are hash-chained, so they keep the name that the repository had at the time. A rename creates two consecutive
events: the first under the old name, and the second under the new one. These functions observe no mod index.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from typing import NamedTuple

from consensus.model.manifest import MAX_INTEGER
from consensus.state.read.view import ReadTxn

RENAMED_TO = "renamed to "
RENAMED_FROM = "renamed from "
MAX_RENAMES = 200  # Of one repository, among the events that have not been trimmed.

_MAX_RECENT_NAMES = 16
_MAX_SKEW_MS = 60_000
_SELECT = "SELECT cursor, time_ms, detail FROM events WHERE type = 'repository.renamed' AND repository = ?"
_BEFORE = f"{_SELECT} AND cursor < ? ORDER BY cursor DESC LIMIT ?"
_NEXT_NAME = f"{_SELECT} AND cursor > ? AND detail GLOB 'renamed to *' ORDER BY cursor LIMIT 1"
_MOVES_SINCE = f"{_SELECT} AND time_ms >= ? AND detail GLOB 'renamed to *' ORDER BY cursor LIMIT ?"
_REMOVAL_ENTRY = "(SELECT tags_mod_index FROM repositories WHERE name = ?)"
_REMOVING_RENAME = f"{_SELECT} AND entry = {_REMOVAL_ENTRY} AND detail GLOB 'renamed to *'"
_IS_REMOVAL_KEPT = f"SELECT entry < {_REMOVAL_ENTRY} FROM events ORDER BY cursor LIMIT 1"  # noqa: S608


class NamePeriod(NamedTuple):
    """A name that a repository had for the events between two cursors, which are both excluded."""

    name: str
    after: int
    before: int


class NameTimes(NamedTuple):
    """A name that a repository had between two Unix times in milliseconds, which are widened for clock skew."""

    name: str
    since_ms: int
    until_ms: int


def successor(txn: ReadTxn, name: str) -> str | None:
    """Return the name that a removed repository got, "" if it was deleted, or None if the event has been trimmed."""
    renames: list[tuple[int, int, str]] = txn.unobserved_rows(_REMOVING_RENAME, name, name)
    if renames:
        _, _, detail = renames[0]
        return detail.removeprefix(RENAMED_TO)
    return "" if txn.unobserved_rows(_IS_REMOVAL_KEPT, name) == [(1,)] else None


def name_periods(txn: ReadTxn, name: str) -> Iterator[NamePeriod]:
    """Yield the current name of a repository and then its former ones, newest first."""
    before = MAX_INTEGER
    while renames := txn.unobserved_rows(_BEFORE, name, before, 1):
        ((cursor, _, detail),) = renames
        yield NamePeriod(name, cursor, before)
        if detail.startswith(RENAMED_TO):  # The earlier events of this name belong to another repository.
            return
        name = detail.removeprefix(RENAMED_FROM)
        before = cursor - 1
    yield NamePeriod(name, 0, before)


def name_times(txn: ReadTxn, name: str) -> Iterator[NameTimes]:
    """Yield the same periods as `name_periods`, as times."""
    until_ms = MAX_INTEGER
    for period in name_periods(txn, name):
        rows = txn.unobserved_rows("SELECT time_ms FROM events WHERE cursor = ?", period.after)
        renamed_ms = rows[0][0] if rows else 0
        yield NameTimes(period.name, renamed_ms - _MAX_SKEW_MS, until_ms)
        until_ms = renamed_ms + _MAX_SKEW_MS


def renamed_since(txn: ReadTxn, name: str, time_ms: int) -> dict[str, int]:
    """Return the first repositories that lost `name` after a time: the `until_ms` of each, by its current name."""
    renames = txn.unobserved_rows(_MOVES_SINCE, name, time_ms - _MAX_SKEW_MS, _MAX_RECENT_NAMES)
    return {current_name(txn, name, cursor - 1): renamed_ms + _MAX_SKEW_MS for cursor, renamed_ms, _ in renames}


def current_name(txn: ReadTxn, name: str, cursor: int) -> str:
    """Return the present name of the repository that was called `name` at the event `cursor`."""
    while renames := txn.unobserved_rows(_NEXT_NAME, name, cursor):
        ((cursor, _, detail),) = renames
        name = detail.removeprefix(RENAMED_TO)
    return name


def names_since(connection: sqlite3.Connection, name: str, time_ms: int) -> list[str]:
    """Return `name`, and then the names to which its content may have moved since a Unix time in milliseconds."""
    names = [name]
    for known in names:
        for _, renamed_ms, detail in connection.execute(_BEFORE, (known, MAX_INTEGER, _MAX_RECENT_NAMES)):
            target = detail.removeprefix(RENAMED_TO)
            has_moved = target != detail and renamed_ms >= time_ms - _MAX_SKEW_MS
            if has_moved and target not in names and len(names) < _MAX_RECENT_NAMES:
                names.append(target)  # noqa: B909
    return names
