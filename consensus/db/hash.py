"""A hash of the whole replicated state, used to check that nodes agree.

The hash depends only on the data and on the schema of the cluster version, never on the build. It covers every table
that the database has, so a migration needs no change here.
"""

from __future__ import annotations

import hashlib
import sqlite3

import msgpack

# Tombstones and the compacted index are local to each node. Manifest bytes are omitted because their digest is included
# and was verified when the command was applied.
_OMITTED_TABLES = {"tombstones"}
_OMITTED_COLUMNS = {("meta", "compacted_index"), ("contents", "bytes")}

_TABLES = "SELECT name FROM sqlite_schema WHERE type = 'table' AND name NOT GLOB 'sqlite_*' ORDER BY name"


def state_hash(connection: sqlite3.Connection) -> str:
    """Return the hex SHA-256 of all replicated rows. If a writer is active, the caller must hold a transaction."""
    hasher = hashlib.sha256()
    pack = msgpack.Packer().pack
    for (table,) in connection.execute(_TABLES).fetchall():
        if table in _OMITTED_TABLES:
            continue
        described = connection.execute("SELECT name, pk FROM pragma_table_info(?) ORDER BY cid", (table,)).fetchall()
        columns = ", ".join(name for name, _ in described if (table, name) not in _OMITTED_COLUMNS)
        key = ", ".join(name for name, position in sorted(described, key=lambda column: column[1]) if position)
        hasher.update(pack(table))
        for row in connection.execute(f"SELECT {columns} FROM {table} ORDER BY {key or columns}"):  # noqa: S608
            hasher.update(pack(row))
    return hasher.hexdigest()
