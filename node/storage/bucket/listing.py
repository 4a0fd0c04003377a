"""The last full listing of a bucket's links, in a file that all processes of a node share.

A listing costs one request per 1,000 blobs, so the node that maintains the bucket makes one a day, and all jobs use it.
It shows the past. A job must ask the bucket again before it fetches or deletes a blob.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Collection, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

from consensus.model.names import Digest
from consensus.system import clock, entropy, sqlite
from node.storage.bucket.client import BucketClient
from node.storage.bucket.key_set import KeySet
from node.storage.bucket.links import all_links
from replication.stores import StoreFailed

_SCHEMA = """
CREATE TABLE links (digest BLOB, name TEXT, links INTEGER DEFAULT 1, PRIMARY KEY (digest, name)) WITHOUT ROWID;
CREATE TABLE start (wall_ms INTEGER, service_seconds REAL);
"""
_ADD = "INSERT INTO links (digest, name) VALUES (?, ?) ON CONFLICT DO UPDATE SET links = links + 1"
_WITH_PREFIX = "SELECT digest FROM links WHERE digest >= ? AND digest <= ?"
_FIRST_FROM = "SELECT digest FROM links WHERE digest >= ? ORDER BY digest LIMIT 1"
_AFTER_PREFIX = b"\xff" * 64


class BucketListing:
    """The listing in the file `path`. It is empty until the first `renew`, and need not survive a crash.

    Any thread may call the methods. All but `renew` block, and they raise StoreFailed if the file cannot be used.
    """

    def __init__(self, client: BucketClient, path: Path) -> None:
        self._client = client
        self._path = path
        self._lock = threading.RLock()
        self._connection: sqlite.Connection | None = None
        self._inode = 0  # Of the file that the connection has open.

    async def renew(self) -> None:
        """List the bucket, and replace the file. This runs in the connection's thread, and raises StoreFailed."""
        draft = self._path.with_suffix(f".{entropy.new_uuid()}")
        try:
            start = (clock.wall_ms(), await self._client.now())
            await asyncio.to_thread(_create, draft, start)
            async for links in all_links(self._client):
                rows = [(link.digest.packed, link.name) for link in links]
                await asyncio.to_thread(_add, draft, rows)
            with _file_errors():
                draft.replace(self._path)
        finally:
            with suppress(OSError):
                draft.unlink()

    @property
    def started_ms(self) -> int:
        """The Unix time at which the listing started, or 0. It identifies the listing."""
        return int(self._start("wall_ms"))

    @property
    def service_time(self) -> float:
        """The same time in seconds and by the service's clock, or 0."""
        return self._start("service_seconds")

    def has(self, digest: Digest) -> bool:
        """Return whether the blob was listed, and this node has not deleted it since."""
        return bool(self._rows("SELECT 1 FROM links WHERE digest = ? LIMIT 1", digest.packed))

    def with_prefix(self, prefix: bytes) -> set[bytes]:
        """Return the packed digests that start with `prefix`."""
        return {packed for (packed,) in self._rows(_WITH_PREFIX, prefix, prefix + _AFTER_PREFIX)}

    def random_blob(self) -> Digest | None:
        """Return the first blob at or after a random digest, or else the very first blob. None if there is none."""
        start = Digest.parse(f"sha256:{entropy.token_bytes(32).hex()}").packed
        rows = self._rows(_FIRST_FROM, start) or self._rows(_FIRST_FROM, b"")
        return Digest.from_bytes(rows[0][0]) if rows else None

    def with_several_links(self, limit: int) -> list[Digest]:
        """Return up to `limit` blobs that had more than one link."""
        rows = self._rows("SELECT digest FROM links GROUP BY digest HAVING sum(links) > 1 LIMIT ?", limit)
        return [Digest.from_bytes(packed) for (packed,) in rows]

    def linked_names(self) -> KeySet:
        """Return the names of the data objects that had a link. The caller must freeze the set."""
        names = KeySet()
        with self._opened() as connection:
            if connection is None:  # An empty result would make every object look like garbage.
                raise StoreFailed("the bucket has not been listed yet")
            for (name,) in connection.execute("SELECT name FROM links"):
                names.add(name)
        return names

    def forget(self, digests: Collection[Digest]) -> None:
        """Remove blobs that this node deletes. A failure only leaves the listing as old as it was."""
        with suppress(StoreFailed), self._opened() as connection:
            if connection:
                with sqlite.transaction(connection):
                    connection.executemany("DELETE FROM links WHERE digest = ?", [(blob.packed,) for blob in digests])

    def close(self) -> None:
        """Close the file. A later call opens it again."""
        with self._lock:
            if self._connection:
                self._connection.close()
            self._connection = None
            self._inode = 0

    def _start(self, column: str) -> float:
        rows = self._rows(f"SELECT {column} FROM start")  # noqa: S608
        return float(rows[0][0]) if rows else 0.0

    def _rows(self, query: str, *values: Any) -> list[Any]:
        with self._opened() as connection:
            return connection.execute(query, values).fetchall() if connection else []

    @contextmanager
    def _opened(self) -> Iterator[sqlite.Connection | None]:
        """Yield a connection to the current file, or None if there is none."""
        with self._lock, _file_errors():
            inode = 0
            with suppress(FileNotFoundError):
                inode = self._path.stat().st_ino
            if inode != self._inode:
                self.close()
                self._connection = _connect(self._path) if inode else None
                self._inode = inode
            yield self._connection


def _create(path: Path, start: tuple[int, float]) -> None:
    with _file_errors():
        path.parent.mkdir(exist_ok=True)
        path.touch()
        with closing(_connect(path)) as connection, sqlite.transaction(connection):
            sqlite.run_script(connection, _SCHEMA)
            connection.execute("INSERT INTO start VALUES (?, ?)", start)


def _add(path: Path, rows: list[tuple[bytes, str]]) -> None:
    # Each page has its own connection, so that a cancelled listing never closes one that a thread still uses.
    with _file_errors(), closing(_connect(path)) as connection, sqlite.transaction(connection):
        connection.executemany(_ADD, rows)


def _connect(path: Path) -> sqlite.Connection:
    connection = sqlite.connect(path, "rw")
    connection.execute("PRAGMA journal_mode = MEMORY")
    connection.execute("PRAGMA synchronous = OFF")
    return connection


@contextmanager
def _file_errors() -> Iterator[None]:
    try:
        yield
    except (sqlite.Error, OSError) as error:
        raise StoreFailed(f"cannot use the local listing of the bucket: {error}") from error
