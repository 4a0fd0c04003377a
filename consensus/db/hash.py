"""The hashes with which members check that they agree: one of the whole state, and a running one of the applied log.

Both depend only on the data and on the cluster version, never on the build, so their definitions must not change. The
state hash covers every table that the database has, so a schema upgrade needs no change here.

The running hash is in `meta`. The table `log_hashes` keeps its recent values at regular indexes, so that members can
compare it while they are at different indexes.
"""

from __future__ import annotations

import hashlib
import struct

import msgpack

from consensus.system import sqlite

LOG_HASH_STRIDE = 64  # The distance between the indexes in `log_hashes`.
LOG_HASHES_KEPT = 4096

_ENTRY_HEADER = struct.Struct(">Q?")

# Tombstones and the compacted index are local to each node.
_OMITTED_TABLES = {"tombstones"}
_OMITTED_COLUMNS = {("meta", "compacted_index")}

_TABLES = "SELECT name FROM sqlite_schema WHERE type = 'table' AND name NOT GLOB 'sqlite_*' ORDER BY name"


def state_hash(connection: sqlite.Connection) -> str:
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


class LogHash:
    """The running hash during one write transaction. It is not touched unless `add` is called."""

    def __init__(self, connection: sqlite.Connection) -> None:
        self._connection = connection
        self._value = b""

    def add(self, index: int, payload: bytes, *, is_membership: bool) -> None:
        """Extend the hash by an entry."""
        execute = self._connection.execute
        previous = self._value or execute("SELECT log_hash FROM meta").fetchone()[0]
        self._value = hashlib.sha256(previous + _ENTRY_HEADER.pack(index, is_membership) + payload).digest()
        if index % LOG_HASH_STRIDE == 0:
            execute("INSERT OR REPLACE INTO log_hashes (entry, hash) VALUES (?, ?)", (index, self._value))
            execute("DELETE FROM log_hashes WHERE entry <= ?", (index - LOG_HASH_STRIDE * LOG_HASHES_KEPT,))

    def store(self) -> None:
        """Write the hash. Call this before the commit."""
        if self._value:
            self._connection.execute("UPDATE meta SET log_hash = ?", (self._value,))


def log_hash_at(connection: sqlite.Connection, index: int) -> str:
    """Return the running hash at `index` in hex, or "" if that is neither the applied index nor in `log_hashes`."""
    query = "SELECT log_hash FROM meta WHERE applied = ?1 UNION ALL SELECT hash FROM log_hashes WHERE entry = ?1"
    rows = connection.execute(query, (index,)).fetchall()
    return rows[0][0].hex() if rows else ""
