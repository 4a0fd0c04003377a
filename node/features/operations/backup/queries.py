"""The statements on a backup's copy of the state. They take a connection, because the copy is also modified."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from enum import Enum
from typing import NamedTuple

import msgspec

from consensus.model.names import Digest, RepositoryName
from consensus.state.commands.resources import ResourceWrite
from consensus.system import sqlite

_IMAGES = """
WITH RECURSIVE affected(repository, content) AS (
  SELECT m.repository, m.content FROM blobs b CROSS JOIN links l ON l.blob = b.id
  CROSS JOIN manifest_blobs m ON m.repository = l.repository AND m.blob = b.id WHERE b.digest = ?
  UNION
  SELECT p.repository, p.content FROM affected a CROSS JOIN contents c ON c.id = a.content
  CROSS JOIN manifest_children p ON p.repository = a.repository AND p.child = c.digest
)
SELECT r.name, t.name, c.digest FROM affected a CROSS JOIN repositories r ON r.id = a.repository
CROSS JOIN contents c ON c.id = a.content LEFT JOIN tags t ON t.repository = a.repository AND t.content = a.content
"""
_UNLINK = """
DELETE FROM {0} WHERE blob NOT IN (SELECT blob FROM blob_locations)
AND NOT EXISTS (SELECT 1 FROM manifest_blobs m WHERE m.repository = {0}.repository AND m.blob = {0}.blob)
"""


class Blobs(Enum):
    """A selection of a state's blobs, as a condition on the row `b` of `blobs`."""

    STORED = "EXISTS (SELECT 1 FROM blob_locations WHERE blob = b.id)"
    MISSING = f"EXISTS (SELECT 1 FROM links WHERE blob = b.id) AND NOT {STORED}"  # noqa: S608


class BlobRow(NamedTuple):
    """A row of `blobs`."""

    id: int
    digest: Digest
    size_bytes: int


class SchemaObject(NamedTuple):
    """A table, index or trigger. `trigger_sql` is "" for tables and indexes."""

    type: str
    name: str
    trigger_sql: str


class ManifestContent(NamedTuple):
    """The bytes of a manifest, and the digest under which they are stored."""

    digest: Digest
    body: bytes


def distrust_schema(connection: sqlite.Connection) -> None:
    """Prevent the file's triggers and views from calling functions that have side effects."""
    connection.execute("PRAGMA trusted_schema = OFF")


def disable_write_ahead_log(connection: sqlite.Connection) -> None:
    """Keep the whole database in one file."""
    connection.execute("PRAGMA journal_mode = DELETE")


def disable_syncing(connection: sqlite.Connection) -> None:
    """Commit without fsync. A restore syncs the file when it installs it."""
    connection.execute("PRAGMA synchronous = OFF")


def has_virtual_rows(connection: sqlite.Connection) -> bool:
    """Return whether the schema has a view or a virtual table. Reading one may never end."""
    return any(table_type != "table" for _, _, table_type, *_ in connection.execute("PRAGMA table_list"))


def is_intact(connection: sqlite.Connection) -> bool:
    """Return whether the database passes SQLite's quick integrity check."""
    return bool(connection.execute("PRAGMA quick_check(1)").fetchone() == ("ok",))


def schema_objects(connection: sqlite.Connection) -> list[SchemaObject]:
    """Return the objects of the schema, except SQLite's own tables and indexes."""
    query = (
        "SELECT type, name, iif(type = 'trigger', sql, '') FROM sqlite_schema"
        " WHERE name NOT GLOB 'sqlite_*' OR type NOT IN ('table', 'index')"
    )
    return [SchemaObject(*row) for row in connection.execute(query)]


def manifest_contents(connection: sqlite.Connection) -> Iterator[ManifestContent]:
    """Yield every manifest. Raises InvalidName if a digest is malformed."""
    for packed, body in connection.execute("SELECT digest, bytes FROM contents"):
        yield ManifestContent(Digest.from_bytes(packed), body)


def next_blobs(connection: sqlite.Connection, selection: Blobs, after_id: int, limit: int) -> list[BlobRow]:
    """Return the first of the selected blobs that follow an id."""
    query = f"SELECT id, digest, size_bytes FROM blobs b WHERE id > ? AND {selection.value} ORDER BY id LIMIT ?"  # noqa: S608
    rows = connection.execute(query, (after_id, limit))
    return [BlobRow(blob_id, Digest.from_bytes(packed), size_bytes) for blob_id, packed, size_bytes in rows]


def repositories_with_blobs(connection: sqlite.Connection) -> dict[int, RepositoryName]:
    """Return the name of each repository that has a blob, by its id."""
    query = "SELECT id, name FROM repositories WHERE EXISTS (SELECT 1 FROM links WHERE repository = id)"
    return {repository_id: RepositoryName(name) for repository_id, name in connection.execute(query)}


def repository_ids(connection: sqlite.Connection, blob: Digest) -> Iterator[int]:
    """Yield the ids of the repositories that have a blob."""
    query = "SELECT l.repository FROM blobs b CROSS JOIN links l ON l.blob = b.id WHERE b.digest = ?"
    for (repository_id,) in connection.execute(query, (blob.packed,)):
        yield repository_id


def is_stored(connection: sqlite.Connection, blob: Digest) -> bool:
    """Return whether a blob has a location."""
    query = f"SELECT 1 FROM blobs b WHERE digest = ? AND {Blobs.STORED.value}"  # noqa: S608
    return bool(connection.execute(query, (blob.packed,)).fetchone())


def images_with_blob(connection: sqlite.Connection, blob: Digest) -> list[str]:
    """Return the sorted images and indexes that need a blob, as `repository:tag` or else `repository@digest`."""
    return sorted(
        f"{repository}:{tag}" if tag else f"{repository}@{Digest.from_bytes(packed)}"
        for repository, tag, packed in connection.execute(_IMAGES, (blob.packed,))
    )


def repository_of(image: str) -> str:
    """Return the repository of an image that `images_with_blob` has named."""
    return image.partition("@")[0].partition(":")[0]


def replace_specs(connection: sqlite.Connection, specs: Mapping[tuple[str, str], bytes]) -> None:
    """Replace the specs of resources, given by kind and name. With `overwrite_deleted_rows`, no old byte remains.

    The whole table is written anew, because the unused part of a page can hold a copy of a row that has moved.
    """
    columns = "kind, name, spec, version, owner, time_ms, actor"
    rows = connection.execute(f"SELECT {columns} FROM resources").fetchall()  # noqa: S608
    connection.execute("DELETE FROM resources")
    connection.executemany(
        f"INSERT INTO resources ({columns}) VALUES (?, ?, ?, ?, ?, ?, ?)",  # noqa: S608
        ((kind, name, specs.get((kind, name), spec), *rest) for kind, name, spec, *rest in rows),
    )


def overwrite_deleted_rows(connection: sqlite.Connection) -> None:
    """Keep the rows that are deleted from now on out of the file."""
    connection.execute("PRAGMA secure_delete = ON")


def delete_resources_except(connection: sqlite.Connection, kinds: Collection[str]) -> None:
    """Delete the resources of all other kinds."""
    kept = msgspec.json.encode(kinds).decode()
    for table in ("resources", "resource_kinds"):
        connection.execute(f"DELETE FROM {table} WHERE kind NOT IN (SELECT value FROM json_each(?))", (kept,))  # noqa: S608


def replace_cluster(connection: sqlite.Connection, cluster_id: str) -> None:
    """Delete the leases, write intents, proposals and stores of the old cluster, and set the cluster id."""
    for table in ("lease_holders", "proposers", "results", "staged", "stores"):
        connection.execute(f"DELETE FROM {table}")  # noqa: S608
    if connection.execute("SELECT 1 FROM sqlite_schema WHERE name = 'write_intents'").fetchone():
        connection.execute("DELETE FROM write_intents")
    connection.execute("UPDATE meta SET cluster_id = ?", (cluster_id,))


def add_resource(connection: sqlite.Connection, write: ResourceWrite, now_ms: int) -> None:
    """Add the only resource of a kind, as if the last applied entry had written it."""
    connection.execute(
        "INSERT INTO resources (kind, name, spec, version, owner, time_ms, actor)"
        " SELECT ?, ?, ?, max(applied, 1), '', ?, 'system:restore' FROM meta",
        (write.kind, write.name, write.spec, now_ms),
    )
    connection.execute(
        "INSERT INTO resource_kinds (kind, mod_index, time_ms) SELECT ?, applied, ? FROM meta", (write.kind, now_ms)
    )


def restart_pull_tracking(connection: sqlite.Connection, now_ms: int) -> None:
    """Record that pulls are known only from `now_ms` on."""
    connection.execute("UPDATE meta SET tracked_since_ms = ?", (now_ms,))


def add_only_store(connection: sqlite.Connection, store_id: str) -> None:
    """Record a store in a state that has no stores, and make it the location of every blob that has one."""
    connection.execute("INSERT INTO stores (id, name, mod_index) SELECT 1, ?, applied FROM meta", (store_id,))
    connection.execute("UPDATE OR REPLACE blob_locations SET store = 1 WHERE store <> 1")


def delete_all_locations(connection: sqlite.Connection) -> None:
    """Record that no store has any blob."""
    connection.execute("DELETE FROM blob_locations")


def add_locations(connection: sqlite.Connection, blobs: Iterable[Digest]) -> None:
    """Record that the only store has these blobs."""
    insert = "INSERT INTO blob_locations (blob, store) SELECT id, 1 FROM blobs WHERE digest = ?"
    connection.executemany(insert, ((digest.packed,) for digest in blobs))


def delete_locations(connection: sqlite.Connection, blobs: Iterable[Digest]) -> None:
    """Record that no store has these blobs."""
    delete = "DELETE FROM blob_locations WHERE blob = (SELECT id FROM blobs WHERE digest = ?)"
    connection.executemany(delete, ((digest.packed,) for digest in blobs))


def unlink_absent_blobs(connection: sqlite.Connection) -> None:
    """Remove each blob that no store has from the repositories in which no manifest refers to it."""
    for table in ("gc_marks", "links"):
        connection.execute(_UNLINK.format(table))
