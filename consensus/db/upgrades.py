"""Schema upgrades, which turn the state of one cluster version into that of the next.

`schema.sql` is the schema of the initial cluster version. An upgrade runs inside the transaction that applies
`RaiseClusterVersion`. All members therefore upgrade at the same log index, and a crash leaves either the old state or
the new one.

An upgrade must be deterministic and must never change after its release. A new build runs on the old schema until the
version is raised, so code that needs an upgrade must check the cluster version first.
"""

from __future__ import annotations

from consensus.system import heartbeats, sqlite

# The SQL statements that lead to each cluster version from the one before it.
UPGRADES: dict[int, tuple[str, ...]] = {
    16: (),
    17: (),
    18: (),
    19: (
        # An index on `resources` or `events` would make the upgrade read all of their rows.
        (
            "CREATE TABLE drill_runs (name TEXT PRIMARY KEY, kind TEXT NOT NULL, schedule TEXT NOT NULL,"
            " version INTEGER NOT NULL) STRICT, WITHOUT ROWID"
        ),
        "CREATE INDEX drill_runs_by_schedule ON drill_runs (schedule, version)",
        "CREATE TABLE evidence_events (cursor INTEGER PRIMARY KEY, time_ms INTEGER NOT NULL) STRICT",
        "CREATE INDEX evidence_events_by_time ON evidence_events (time_ms)",
    ),
    20: ("CREATE TABLE event_keys (cursor INTEGER PRIMARY KEY, key TEXT NOT NULL) STRICT",),
    21: (),
}


@heartbeats.long_job("schema migration")
def upgrade_schema(connection: sqlite.Connection, current: int, target: int) -> None:
    """Run the upgrades from version `current` to version `target` in the caller's transaction."""
    for version in range(current + 1, target + 1):
        for statement in UPGRADES[version]:
            connection.execute(statement)
    connection.execute("UPDATE meta SET cluster_version = ?", (target,))
