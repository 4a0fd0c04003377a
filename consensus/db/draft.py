"""A private view of the database in which some resources are replaced. Dry runs evaluate rules against it."""

from __future__ import annotations

from collections.abc import Iterable

from consensus.system import sqlite

# SQLite resolves a name in the connection's temporary schema first, so these views hide the stored tables.
_SCHEMA = """
PRAGMA temp_store = MEMORY;
CREATE TEMP TABLE drafts (kind TEXT, name TEXT, spec BLOB, version INTEGER, PRIMARY KEY (kind, name));
CREATE TEMP VIEW resources AS
  SELECT kind, name, spec, version, owner, time_ms, actor FROM main.resources r
  WHERE NOT EXISTS (SELECT 1 FROM drafts d WHERE d.kind = r.kind AND d.name = r.name)
  UNION ALL SELECT kind, name, spec, version, '', 0, '' FROM drafts WHERE spec IS NOT NULL;
CREATE TEMP VIEW resource_kinds AS
  SELECT kind, mod_index, time_ms FROM main.resource_kinds WHERE kind NOT IN (SELECT kind FROM drafts)
  UNION ALL SELECT DISTINCT kind, version, 0 FROM drafts;
"""


def overlay_resources(connection: sqlite.Connection, drafts: Iterable[tuple[str, str, bytes | None]]) -> None:
    """Make a new read-only connection see each draft: a kind, a name, and a JSON spec or None for a deletion.

    Nothing is written to the disk. State that derives from resources, such as the usage of quotas, stays as it is.
    The connection can no longer run queries that name an index of `resources`.
    """
    sqlite.run_script(connection, _SCHEMA)
    connection.executemany("INSERT INTO drafts SELECT ?, ?, ?, applied + 1 FROM meta", drafts)
