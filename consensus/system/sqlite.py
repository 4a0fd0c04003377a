"""Connections to SQLite databases, through the SQLite that the package apsw includes.

The system's SQLite is never used. It can be too old for the schema, and before 3.51.3 a checkpoint that runs beside a
commit can corrupt a database (https://sqlite.org/wal.html#the_wal_reset_bug). Two copies of SQLite in one process would
also release each other's file locks.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal
from urllib.parse import quote

import apsw

BUSY_SECONDS = 5.0
CACHED_STATEMENTS = 512

_FLAGS = apsw.SQLITE_OPEN_READWRITE | apsw.SQLITE_OPEN_CREATE | apsw.SQLITE_OPEN_URI  # The URI's mode restricts these.


Error = apsw.Error


class Cursor(apsw.Cursor):
    """Reports a stored text that is not UTF-8 as corruption, so that no caller mistakes it for bad input."""

    __slots__ = ()

    def fetchone(self) -> Any:
        """Return the next row, or None."""
        try:
            return super().fetchone()
        except UnicodeDecodeError:
            raise _invalid_text() from None

    def fetchall(self) -> list[Any]:
        """Return the remaining rows."""
        try:
            return list(iter(super().fetchone, None))
        except UnicodeDecodeError:
            raise _invalid_text() from None

    def __iter__(self) -> Iterator[Any]:  # type: ignore[override]
        try:
            yield from iter(super().fetchone, None)
        except UnicodeDecodeError:
            raise _invalid_text() from None


class Connection(apsw.Connection):
    """A connection that `connect` has opened."""

    if TYPE_CHECKING:

        def execute(self, statements: str, bindings: apsw.Bindings | None = None) -> Cursor:  # type: ignore[override]
            """Run a statement up to its first row."""


def connect(path: Path | None, mode: str = "rwc", *, busy_seconds: float = BUSY_SECONDS) -> Connection:
    """Open a database file, or a database in memory for None. Use the connection from one thread at a time.

    `mode` is the parameter of that name in an SQLite URI, which other parameters may follow. Each statement commits by
    itself, unless it runs in a `transaction`.

    Raises:
        Error: the file cannot be opened.
    """
    name = ":memory:" if path is None else f"file:{quote(bytes(path))}?mode={mode}"
    connection = Connection(name, _FLAGS, statementcachesize=CACHED_STATEMENTS)
    connection.cursor_factory = Cursor
    connection.set_busy_timeout(round(1000 * busy_seconds))
    return connection


@contextmanager
def transaction(connection: Connection, kind: Literal["IMMEDIATE", "DEFERRED"] = "IMMEDIATE") -> Iterator[Connection]:
    """Commit the statements of a block together, or none of them if it raises. DEFERRED takes no write lock."""
    connection.execute(f"BEGIN {kind}")
    try:
        yield connection
        connection.execute("COMMIT")
    except BaseException:
        if connection.in_transaction:
            connection.execute("ROLLBACK")
        raise


def run_script(connection: Connection, script: str) -> None:
    """Run several statements. `execute` alone would stop at the first one that returns a row."""
    connection.execute(script).fetchall()


def write(connection: Connection, statement: str, values: apsw.Bindings) -> int:
    """Run an INSERT, UPDATE or DELETE, and return the number of rows that it changed, without those of triggers."""
    connection.execute(statement, values)
    return connection.changes()


def copy(source: Connection, target: Connection) -> None:
    """Replace the content of `target` with that of `source`, which is read in one transaction."""
    with target.backup("main", source, "main") as backup:
        backup.step()


def _invalid_text() -> apsw.CorruptError:
    return apsw.CorruptError("a text is not valid UTF-8")  # The original error holds the text, which may be a secret.
