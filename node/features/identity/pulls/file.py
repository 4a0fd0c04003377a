"""The SQLite file in which a member records its pulls and its usage counts. It also works without a quorum."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import TypeVar

from consensus.system import sqlite

USAGE_FILE = "usage.sqlite"
FLUSH_SECONDS = 0.2  # How long a gateway buffers pulls and counts.

_SCHEMA = """
PRAGMA journal_mode = WAL;
CREATE TABLE IF NOT EXISTS pulled_images (
  repository TEXT, digest TEXT, day INTEGER, pulls INTEGER, last_ms INTEGER, has_omissions INTEGER,
  UNIQUE (repository, digest, day)
);
CREATE TABLE IF NOT EXISTS consumers (
  project TEXT, repository TEXT, digest TEXT, principal TEXT, address TEXT, client TEXT,
  pulls INTEGER, direct_pulls INTEGER, open_heads INTEGER, last_ms INTEGER,
  UNIQUE (repository, digest, principal, address, client)
);
"""

T = TypeVar("T")


def open_file(data_dir: Path) -> sqlite.Connection:
    """Open a member's file, and create the tables of pulls if they are missing. Raises sqlite.Error."""
    connection = sqlite.connect(data_dir / USAGE_FILE)
    try:
        sqlite.run_script(connection, _SCHEMA)
    except sqlite.Error:
        connection.close()
        raise
    return connection


async def with_file(data_dir: Path, function: Callable[[sqlite.Connection], T]) -> T:
    """Run a function in a thread, on a member's file. Raises sqlite.Error."""

    def run() -> T:
        with closing(open_file(data_dir)) as connection:
            return function(connection)

    return await asyncio.to_thread(run)


async def wait_for_gateways() -> None:
    """Wait until this member's gateways have had the time to write the pulls and counts that they have now."""
    await asyncio.sleep(2 * FLUSH_SECONDS)
