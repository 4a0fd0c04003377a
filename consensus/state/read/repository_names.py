"""The earlier and later names of a repository, according to the table `renames`.

Events are hash-chained, so they keep the name that the repository had at the time. A rename creates two consecutive
events: the first under the old name, and the second under the new one. These functions observe no mod index.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from consensus.model.manifest import MAX_INTEGER
from consensus.state.read.view import ReadTxn
from consensus.system import sqlite

MAX_RENAMES = 200  # Of one repository, among the events that have not been trimmed.

_MAX_RECENT_NAMES = 16
_MAX_SKEW_MS = 60_000
_PREVIOUS_RENAME = (
    "SELECT cursor, old_name FROM renames WHERE old_name = ?1 AND cursor < ?2"
    " UNION ALL SELECT cursor, old_name FROM renames WHERE new_name = ?1 AND cursor < ?2 ORDER BY cursor DESC LIMIT 1"
)
_NEXT_NAME = "SELECT cursor, new_name FROM renames WHERE old_name = ? AND cursor > ? ORDER BY cursor LIMIT 1"
_MOVES_SINCE = "SELECT cursor, time_ms FROM renames WHERE old_name = ? AND time_ms >= ? ORDER BY cursor LIMIT ?"
_LATEST_MOVES = "SELECT time_ms, new_name FROM renames WHERE old_name = ? ORDER BY cursor DESC LIMIT ?"
_REMOVAL_ENTRY = "(SELECT tags_mod_index FROM repositories WHERE name = ?)"
_REMOVING_RENAME = f"SELECT new_name FROM renames WHERE old_name = ? AND entry = {_REMOVAL_ENTRY}"  # noqa: S608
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
    renames: list[tuple[str]] = txn.unobserved_rows(_REMOVING_RENAME, name, name)
    if renames:
        return renames[0][0]
    return "" if txn.unobserved_rows(_IS_REMOVAL_KEPT, name) == [(1,)] else None


def name_periods(txn: ReadTxn, name: str) -> Iterator[NamePeriod]:
    """Yield the current name of a repository and then its former ones, newest first."""
    before = MAX_INTEGER
    while renames := txn.unobserved_rows(_PREVIOUS_RENAME, name, before):
        ((cursor, old_name),) = renames
        yield NamePeriod(name, cursor, before)
        if old_name == name:  # The earlier events of this name belong to another repository.
            return
        name = old_name
        before = cursor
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
    return {current_name(txn, name, cursor - 1): renamed_ms + _MAX_SKEW_MS for cursor, renamed_ms in renames}


def current_name(txn: ReadTxn, name: str, cursor: int) -> str:
    """Return the present name of the repository that was called `name` at the event `cursor`."""
    while renames := txn.unobserved_rows(_NEXT_NAME, name, cursor):
        ((cursor, name),) = renames
    return name


def names_since(connection: sqlite.Connection, name: str, time_ms: int) -> list[str]:
    """Return `name`, and then the names to which its content may have moved since a Unix time in milliseconds."""
    names = [name]
    for known in names:
        for renamed_ms, target in connection.execute(_LATEST_MOVES, (known, _MAX_RECENT_NAMES)):
            has_moved = renamed_ms >= time_ms - _MAX_SKEW_MS
            if has_moved and target not in names and len(names) < _MAX_RECENT_NAMES:
                names.append(target)  # noqa: B909
    return names
