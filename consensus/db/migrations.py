"""Schema migrations, which turn the state of one cluster version into that of the next.

`schema.sql` is the schema of the initial cluster version, and is never edited. A migration runs inside the transaction
that applies `RaiseClusterVersion`. All members therefore migrate at the same log index, and a crash leaves either the
old state or the new one.

A migration must be deterministic and must never change after its release. A new build runs on the old schema until the
version is raised, so code that needs a migration must check the cluster version first.
"""

from __future__ import annotations

import sqlite3

# The SQL statements that lead to each cluster version from the one before it.
MIGRATIONS: dict[int, tuple[str, ...]] = {}


def migrate(connection: sqlite3.Connection, current: int, target: int) -> None:
    """Run the migrations from version `current` to version `target` in the caller's transaction."""
    for version in range(current + 1, target + 1):
        for statement in MIGRATIONS[version]:
            connection.execute(statement)
    connection.execute("UPDATE meta SET cluster_version = ?", (target,))
