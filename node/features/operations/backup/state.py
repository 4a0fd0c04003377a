"""A backup's copy of the state database. Every function blocks, and opens its own connection.

The copy belongs to no cluster. Of the internal resources, it has only the ids of the secret keys, the users of
identity providers and the audit checkpoints. Its only store is the backup, so `blob_locations` lists exactly the blobs
that the backup holds.
"""

from __future__ import annotations

import asyncio
import hashlib
import re
import sqlite3
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from itertools import chain
from pathlib import Path
from typing import TypeVar

import msgspec

from consensus.db import files
from consensus.db.reader import open_reader
from consensus.db.upgrades import upgrade_schema
from consensus.errors import InvalidName, StateRejected, VersionUnsupported
from consensus.model.names import Digest, RepositoryName
from consensus.state.cluster import stored_membership
from consensus.state.resources import list_resources
from consensus.state.view import ReadTxn
from consensus.system import clock
from consensus.version import INITIAL_CLUSTER_VERSION
from node.errors import RegionDenied
from node.features.operations.backup.streams import DamagedContent
from node.registry.checks import ContentChecks
from node.resources.kinds import KindCatalog

_SCHEMA = "SELECT type, name, iif(type = 'trigger', sql, '') FROM sqlite_schema WHERE name NOT GLOB 'sqlite_*'"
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
# Without this, a client would skip the upload of a blob that the backup lacks.
_UNLINK = """
DELETE FROM {0} WHERE blob NOT IN (SELECT blob FROM blob_locations)
AND NOT EXISTS (SELECT 1 FROM manifest_blobs m WHERE m.repository = {0}.repository AND m.blob = {0}.blob)
"""

T = TypeVar("T")


def copy_state(directory: Path, path: Path) -> tuple[str, int]:
    """Copy a node's state in one read transaction, and return its cluster id and log index."""
    with closing(open_reader(directory)) as source, closing(sqlite3.connect(path)) as copy:
        source.backup(copy)
        copy.execute("PRAGMA journal_mode = DELETE")
        meta = files.read_meta(copy)
        membership = stored_membership(copy)
        return membership.cluster_id if membership else meta.cluster_id, meta.applied


def validate(path: Path, index: int | None) -> None:
    """Check that an untrusted file is a state at a log index, or at any index for None.

    Raises:
        DamagedContent: it is not.
        VersionUnsupported: it needs another release.
    """
    try:
        with _open(path) as connection, closing(sqlite3.connect(":memory:")) as empty:
            meta = files.read_meta(connection)
            empty.executescript(files.SCHEMA)
            upgrade_schema(empty, INITIAL_CLUSTER_VERSION, meta.cluster_version)
            if _schema(connection) != _schema(empty) or index not in (None, meta.applied):
                raise DamagedContent("the database has an unexpected schema or log index")
            if connection.execute("PRAGMA quick_check(1)").fetchone() != ("ok",):
                raise DamagedContent("the database is corrupt")
            for packed, content in connection.execute("SELECT digest, bytes FROM contents"):
                digest = Digest.from_bytes(packed)
                if hashlib.new(digest.algorithm, content).hexdigest() != digest.hex:
                    raise DamagedContent(f"the manifest {digest} does not match its digest")
    except VersionUnsupported:
        raise
    except (sqlite3.DatabaseError, StateRejected, InvalidName, KeyError, TypeError) as error:
        raise DamagedContent("the file is not a state database") from error


def _schema(connection: sqlite3.Connection) -> set[str]:
    """Describe each table, index and trigger. Release 0.10 created the same triggers with other line breaks."""
    return {re.sub(r"\n *", " ", " ".join(row)) for row in connection.execute(_SCHEMA)}


def blob_sizes(path: Path, table: str) -> dict[Digest, int]:
    """Return the blobs that are in a repository (`table` is "links") or in a store ("blob_locations")."""
    with _open(path) as connection:
        rows = connection.execute(f"SELECT digest, size_bytes FROM blobs WHERE id IN (SELECT blob FROM {table})")  # noqa: S608
        return {Digest.from_bytes(packed): size_bytes for packed, size_bytes in rows}


def repositories_by_blob(path: Path) -> dict[Digest, list[RepositoryName]]:
    """Return the repositories that have each blob."""
    found = defaultdict[Digest, list[RepositoryName]](list)
    query = "SELECT b.digest FROM links l CROSS JOIN blobs b ON b.id = l.blob WHERE l.repository = ?"
    with _open(path) as connection:
        for repository_id, name in connection.execute("SELECT id, name FROM repositories").fetchall():
            repository = RepositoryName(name)
            for (packed,) in connection.execute(query, (repository_id,)):
                found[Digest.from_bytes(packed)].append(repository)
    return dict(found)


async def denied_blobs(
    repositories: Mapping[Digest, list[RepositoryName]], authorize: Callable[[RepositoryName], Awaitable[object]]
) -> set[Digest]:
    """Authorize each repository in a result of `repositories_by_blob`. Return the blobs that no allowed one has."""
    allowed = set()
    for repository in {*chain.from_iterable(repositories.values())}:
        with suppress(RegionDenied):
            await authorize(repository)
            allowed.add(repository)
        await asyncio.sleep(0)
    return {digest for digest, names in repositories.items() if allowed.isdisjoint(names)}


@contextmanager
def open_checks(path: Path, region: str) -> Iterator[ContentChecks]:
    """Yield the checks that a node in `region` would make with this state."""
    with _open(path) as connection, ReadTxn(connection, 0, {}) as txn:

        async def read(query: Callable[[ReadTxn], T]) -> T:
            return query(txn)

        yield ContentChecks(region, read)


def images_of(path: Path, digests: Iterable[Digest]) -> dict[Digest, list[str]]:
    """Return the images that need each blob, by tag or else by digest. A blob that no image needs is left out."""
    with _open(path) as connection:
        return {
            digest: sorted(f"{name}:{tag}" if tag else f"{name}@{Digest.from_bytes(key)}" for name, tag, key in rows)
            for digest in digests
            if (rows := connection.execute(_IMAGES, (digest.packed,)).fetchall())
        }


def secret_key_ids(path: Path, kinds: KindCatalog) -> dict[str, str]:
    """Return the id of the key that encrypts each secret field of a resource, by the field's description."""
    with _open(path) as connection, ReadTxn(connection, 0, {}) as txn:
        return {
            kind.secret_purpose(stored.name, field): value.partition(":")[0]
            for kind in kinds.public
            for stored in (list_resources(txn, kind.name) if kind.secret_fields else ())
            for field, value in msgspec.json.decode(stored.spec).items()
            if field in kind.secret_fields
        }


def detach(path: Path, kinds: KindCatalog, blobs: Iterable[Digest], store_id: str = "", cluster_id: str = "") -> None:
    """Remove everything that describes the old cluster, and record one store that has exactly `blobs`."""
    kept = msgspec.json.encode(kinds.restored_names).decode()
    with _open(path) as connection:
        connection.execute("PRAGMA secure_delete = ON")
        connection.execute("BEGIN")
        for table in ("resources", "resource_kinds"):
            connection.execute(f"DELETE FROM {table} WHERE kind NOT IN (SELECT value FROM json_each(?))", (kept,))  # noqa: S608
        for table in ("lease_holders", "proposers", "results", "staged", "stores", "blob_locations"):
            connection.execute(f"DELETE FROM {table}")  # noqa: S608
        connection.execute("UPDATE meta SET cluster_id = ?", (cluster_id,))
        if cluster_id:  # The pulls between the backup and this restore are unknown.
            connection.execute("UPDATE meta SET tracked_since_ms = ?", (clock.cluster_ms(),))
        connection.execute("INSERT INTO stores SELECT 1, ?, applied FROM meta", (store_id,))
        insert = "INSERT INTO blob_locations SELECT id, 1 FROM blobs WHERE digest = ?"
        connection.executemany(insert, ((digest.packed,) for digest in blobs))
        for table in ("gc_marks", "links"):
            connection.execute(_UNLINK.format(table))
        connection.execute("COMMIT")


@contextmanager
def _open(path: Path) -> Iterator[sqlite3.Connection]:
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        connection.execute("PRAGMA trusted_schema = OFF")
        yield connection
