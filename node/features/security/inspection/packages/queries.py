"""The query of an RPM database that was found in a layer, and is therefore not trusted."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path


def rpm_headers(file: Path, max_bytes: int) -> Iterator[bytes]:
    """Yield the header of each package. Raise sqlite3.Error if the file is malformed or one exceeds `max_bytes`."""
    with closing(sqlite3.connect(f"{file.as_uri()}?immutable=1", uri=True)) as database:
        database.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, max_bytes)
        database.set_authorizer(_deny_views)
        for (header,) in database.execute("SELECT CAST(ifnull(blob, '') AS BLOB) FROM Packages"):
            yield header


def _deny_views(_action: int, _table: str | None, _column: str | None, _database: str | None, view: str | None) -> int:
    return sqlite3.SQLITE_DENY if view else sqlite3.SQLITE_OK  # A view could compute rows forever.
