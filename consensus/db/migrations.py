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
MIGRATIONS: dict[int, tuple[str, ...]] = {
    3: (
        "CREATE INDEX repositories_with_manifests ON repositories (name) WHERE manifests > 0",
        # A row of these two tables can now have megabytes of annotations. They become rowid tables, because a search
        # in a table WITHOUT ROWID loads every row that it compares.
        "ALTER TABLE referrers RENAME TO old_referrers",
        "CREATE TABLE referrers (repository INTEGER NOT NULL, subject BLOB NOT NULL, digest BLOB NOT NULL,"
        " content INTEGER NOT NULL, artifact_type TEXT, annotations BLOB NOT NULL,"
        " PRIMARY KEY (repository, subject, digest)) STRICT",
        "INSERT INTO referrers SELECT * FROM old_referrers",
        "DROP TABLE old_referrers",
        "CREATE INDEX referrers_by_type ON referrers (repository, subject, artifact_type, digest)",
        "ALTER TABLE deleted_manifests RENAME TO old_deleted_manifests",
        "CREATE TABLE deleted_manifests (content INTEGER NOT NULL, repository INTEGER NOT NULL,"
        " time_ms INTEGER NOT NULL, media_type TEXT NOT NULL, artifact_type TEXT, subject BLOB, annotations BLOB,"
        " children BLOB NOT NULL, PRIMARY KEY (content, repository)) STRICT",
        "INSERT INTO deleted_manifests SELECT * FROM old_deleted_manifests",
        "DROP TABLE old_deleted_manifests",
        "CREATE INDEX deleted_manifests_by_time ON deleted_manifests (time_ms, content, repository)",
    ),
    4: (  # The running hash of the log (see `consensus.db.hash`).
        "ALTER TABLE meta ADD COLUMN log_hash BLOB NOT NULL DEFAULT x''",
        "CREATE TABLE log_hashes (entry INTEGER PRIMARY KEY, hash BLOB NOT NULL) STRICT",
        "CREATE INDEX blobs_by_mod_index ON blobs (mod_index)",  # Finds the blobs that may need another copy.
    ),
    5: (),  # This version adds only resource kinds, those of access control.
    6: (),  # This version adds drained regions and the permission drill.
}


def migrate(connection: sqlite3.Connection, current: int, target: int) -> None:
    """Run the migrations from version `current` to version `target` in the caller's transaction."""
    for version in range(current + 1, target + 1):
        for statement in MIGRATIONS[version]:
            connection.execute(statement)
    connection.execute("UPDATE meta SET cluster_version = ?", (target,))
