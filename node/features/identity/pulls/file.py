"""The SQLite file in which a member records its pulls and its usage counts. It also works without a quorum.

Release 1.0.0rc2 has the table `pulls` in a file of its own. Its rows are moved here. Release 1.0.0rc3 has left a
symbolic link in its place.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

from consensus.system import clock, sqlite
from node.replicator.incoming import USAGE_FILE

RC2_PULLS_FILE = "pulls.sqlite"
FLUSH_SECONDS = 0.2  # How long a gateway buffers pulls and counts.

# `pulls` has the times that are not in the log yet. The rows of the other tables stay on this member.
_SCHEMA = """
PRAGMA journal_mode = WAL;
CREATE TABLE IF NOT EXISTS pulls (
  repository TEXT, digest TEXT, time_ms INTEGER, first_ms INTEGER, PRIMARY KEY (repository, digest)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS pulled_images (
  id INTEGER PRIMARY KEY, repository TEXT, digest TEXT, last_ms INTEGER, daily_pulls BLOB,
  omitted_ms INTEGER DEFAULT 0, -- the last pull by a consumer that was dropped
  UNIQUE (repository, digest)
);
CREATE INDEX IF NOT EXISTS pulled_images_by_time ON pulled_images (last_ms);
CREATE TABLE IF NOT EXISTS unknown_pulls (until_ms INTEGER); -- the upgrade from a release without `pulled_images`
CREATE TABLE IF NOT EXISTS consumers (
  id INTEGER PRIMARY KEY, repository TEXT, digest TEXT, principal TEXT, address TEXT, client TEXT, project TEXT,
  pulls INTEGER, direct_pulls INTEGER, open_heads INTEGER, last_ms INTEGER,
  UNIQUE (repository, digest, principal, address, client)
);
CREATE INDEX IF NOT EXISTS consumers_by_time ON consumers (last_ms);
CREATE INDEX IF NOT EXISTS consumers_by_principal ON consumers (project, principal, last_ms);
CREATE TABLE IF NOT EXISTS consumer_counts (
  project TEXT, principal TEXT, consumers INTEGER, PRIMARY KEY (project, principal)
) WITHOUT ROWID;
CREATE TRIGGER IF NOT EXISTS consumer_added AFTER INSERT ON consumers BEGIN
  INSERT INTO consumer_counts VALUES (new.project, new.principal, 1)
  ON CONFLICT DO UPDATE SET consumers = consumers + 1;
END;
CREATE TRIGGER IF NOT EXISTS consumer_removed AFTER DELETE ON consumers BEGIN
  UPDATE consumer_counts SET consumers = consumers - 1 WHERE project = old.project AND principal = old.principal;
  DELETE FROM consumer_counts WHERE project = old.project AND principal = old.principal AND consumers = 0;
END;
"""
_MERGE_PULL = (
    "INSERT INTO pulls VALUES (?, ?, ?, ?) ON CONFLICT DO UPDATE"
    " SET time_ms = max(time_ms, excluded.time_ms), first_ms = min(first_ms, excluded.first_ms)"
)


def prepare_file(connection: sqlite.Connection) -> None:
    """Create the tables of pulls in a member's file if they are missing. Raises sqlite.Error."""
    sqlite.run_script(connection, _SCHEMA)


def adopt_rc2_file(connection: sqlite.Connection, data_dir: Path) -> None:
    """Move the pull times of 1.0.0rc2 to a prepared file, unless that has been done. Several processes may do it.

    Raises:
        sqlite.Error, OSError: the old file is unreadable, and stays in place.
    """
    path = data_dir / RC2_PULLS_FILE
    if path.is_symlink() or not path.exists():
        return

    connection.execute("PRAGMA synchronous = FULL")  # The copy must be on the disk before the original is deleted.
    try:
        with sqlite.transaction(connection):
            if path.exists():
                connection.executemany(_MERGE_PULL, _read_rc2_file(path))
                connection.execute("INSERT INTO unknown_pulls VALUES (?)", (clock.cluster_ms(),))
    finally:
        connection.execute("PRAGMA synchronous = NORMAL")

    with sqlite.transaction(connection):  # Its lock keeps other processes from reading the old file meanwhile.
        path.unlink(missing_ok=True)


def _read_rc2_file(path: Path) -> list[tuple[str, str, int, int]]:
    with closing(sqlite.connect(path, "rw")) as connection:
        has_table = connection.execute("SELECT 1 FROM sqlite_schema WHERE name = 'pulls'").fetchall()
        query = "SELECT repository, digest, time_ms, first_ms FROM pulls"
        return connection.execute(query).fetchall() if has_table else []


async def with_file[T](data_dir: Path, function: Callable[[sqlite.Connection], T]) -> T:
    """Run a function in a thread, on a member's file. Raises sqlite.Error or OSError."""

    def run() -> T:
        with closing(sqlite.connect(data_dir / USAGE_FILE)) as connection:
            prepare_file(connection)
            adopt_rc2_file(connection, data_dir)
            return function(connection)

    return await asyncio.to_thread(run)


async def with_former_file[T](directory: Path, function: Callable[[sqlite.Connection], T]) -> T | None:
    """Run a function that only reads on the file of a removed member. Return None if there is no such file."""

    def run() -> T | None:
        if not (directory / USAGE_FILE).exists():
            return None
        with closing(sqlite.connect(directory / USAGE_FILE, "ro")) as connection:
            return function(connection)

    return await asyncio.to_thread(run)


async def wait_for_gateways() -> None:
    """Wait until this member's gateways have had the time to write the pulls and counts that they have now."""
    await asyncio.sleep(2 * FLUSH_SECONDS)
