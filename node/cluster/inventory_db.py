"""The on-disk inventory of cached blobs: those that this node advertises, and those that its peers advertise.

Each start of the node uses a new SQLite file. Only the replicator writes it, and other processes read it. The file must
survive a process restart but not a power loss, so it is never synced to disk.
"""

from collections.abc import Iterable, Sequence
from collections.abc import Set as AbstractSet
from contextlib import closing, suppress
from dataclasses import astuple
from pathlib import Path
from typing import Self

from consensus.model.names import Digest, StoreId
from consensus.state.read.gc_queries import last_with_prefix
from consensus.system import entropy, sqlite
from node.config.schema import Config
from replication.peers.directory import PeerProtocolError
from replication.peers.inventory import MAX_ADVERTISED_BLOBS, PAGE_ENTRIES, InventoryCursor, InventoryPage

MAX_TOMBSTONES = 1 << 16  # The maximum number of entries kept for blobs that have been removed.
_BUSY_SECONDS = 5.0

_SCHEMA = (
    "CREATE TABLE local_blobs (digest BLOB PRIMARY KEY, sequence INTEGER NOT NULL, present INTEGER NOT NULL)"
    " WITHOUT ROWID",
    "CREATE UNIQUE INDEX local_blobs_sequence ON local_blobs (sequence)",
    "CREATE INDEX local_blobs_removed ON local_blobs (sequence) WHERE NOT present",
    "CREATE TABLE members (id INTEGER PRIMARY KEY, name TEXT NOT NULL UNIQUE, store TEXT NOT NULL,"
    " incarnation TEXT NOT NULL, sequence INTEGER NOT NULL, compacted INTEGER NOT NULL, round INTEGER NOT NULL,"
    " complete INTEGER NOT NULL, copies INTEGER NOT NULL)",
    "CREATE TABLE copies (digest BLOB, member INTEGER, round INTEGER NOT NULL, PRIMARY KEY (digest, member))"
    " WITHOUT ROWID",
    "CREATE TRIGGER copies_insert AFTER INSERT ON copies BEGIN"
    " UPDATE members SET copies = copies + 1 WHERE id = NEW.member; END",
    "CREATE TRIGGER copies_delete AFTER DELETE ON copies BEGIN"
    " UPDATE members SET copies = copies - 1 WHERE id = OLD.member; END",
    # `last` is the last sequence number assigned, `compacted` is the sequence number of the last compacted change, and
    # `scanned` records whether the whole store has been scanned.
    "CREATE TABLE meta (store TEXT NOT NULL, incarnation TEXT NOT NULL, last INTEGER NOT NULL,"
    " compacted INTEGER NOT NULL, scanned INTEGER NOT NULL)",
)
_SELECT_LOCATIONS = "SELECT DISTINCT m.store FROM copies c CROSS JOIN members m ON m.id = c.member WHERE c.digest = ?"
_SELECT_CHANGES = "SELECT digest, sequence, present FROM local_blobs WHERE sequence > ? ORDER BY sequence LIMIT ?"
_UPSERT_CHANGE = (
    "INSERT INTO local_blobs VALUES (?1, ?2, ?3)"
    " ON CONFLICT (digest) DO UPDATE SET sequence = ?2, present = ?3 WHERE present <> ?3"
)
_UPSERT_COPY = "INSERT INTO copies VALUES (?1, ?2, ?3) ON CONFLICT DO UPDATE SET round = ?3 WHERE round <> ?3"


def inventory_file(config: Config, incarnation: str) -> Path:
    """Return the path of the inventory database for the given incarnation (start) of the node."""
    return config.data / "inventory" / f"{incarnation}.sqlite"


class InventoryReader:
    """A read-only connection for one thread at a time. It raises sqlite.Error, also if the file is missing."""

    def __init__(self, file: Path) -> None:
        self._connection = sqlite.connect(file, "ro", busy_seconds=_BUSY_SECONDS)

    def close(self) -> None:
        """Close the connection. Calling this more than once is safe."""
        self._connection.close()

    def page(self, incarnation: str, after: int, round_compacted: int) -> InventoryPage:
        """Return the next page of changes after sequence number `after` of the given incarnation.

        `round_compacted` is the compaction point at the time when the peer began its current round of requests. The
        page restarts from 0 if the incarnation differs, or if changes that the peer needs have been compacted since.
        """
        with sqlite.transaction(self._connection, "DEFERRED"):
            store, current, last, compacted, scanned = self._connection.execute("SELECT * FROM meta").fetchone()
            has_needed_changes = after >= compacted or round_compacted == compacted
            can_resume = incarnation == current and after <= last and has_needed_changes
            begin = after if can_resume else 0
            rows = self._connection.execute(_SELECT_CHANGES, (begin, PAGE_ENTRIES + 1)).fetchall()

        more = len(rows) > PAGE_ENTRIES
        rows = rows[:PAGE_ENTRIES]
        return InventoryPage(
            store_id=store,
            incarnation=current,
            begin=begin,
            end=rows[-1][1] if more else last,
            compacted=compacted,
            more=more,
            scanned=bool(scanned),
            added=tuple(digest for digest, _, present in rows if present),
            removed=tuple(digest for digest, _, present in rows if not present),
        )

    def last_sequence(self) -> int:
        """Return the sequence number of the latest change to this node's inventory."""
        return int(self._connection.execute("SELECT last FROM meta").fetchone()[0])

    def is_scanned(self) -> bool:
        """Return whether the whole store has been scanned, so that every cached blob is advertised."""
        return bool(self._connection.execute("SELECT scanned FROM meta").fetchone()[0])

    def advertised(self, digests: Iterable[Digest]) -> set[Digest]:
        """Return those of the blobs that this node advertises."""
        query = "SELECT 1 FROM local_blobs WHERE digest = ? AND present"
        return {digest for digest in digests if self._connection.execute(query, (digest.packed,)).fetchone()}

    def advertised_by(self, stores: AbstractSet[str], digests: Sequence[Digest]) -> set[Digest]:
        """Return those of the blobs that one of `stores` advertises. This node's store can be among them."""
        with sqlite.transaction(self._connection, "DEFERRED"):
            (own_store,) = self._connection.execute("SELECT store FROM meta").fetchone()
            found = self.advertised(digests) if own_store in stores else set()
            return found | {digest for digest in digests if not stores.isdisjoint(self.locations(digest))}

    def locations(self, digest: Digest) -> tuple[StoreId, ...]:
        """Return the stores whose nodes advertise a copy of the blob."""
        rows = self._connection.execute(_SELECT_LOCATIONS, (digest.packed,)).fetchall()
        return tuple(StoreId(store) for (store,) in rows)


def read_inventory_page(file: Path, incarnation: str, after: int, round_compacted: int) -> InventoryPage:
    """Open the inventory in `file`, and call `InventoryReader.page`. This blocks, and raises sqlite.Error."""
    with closing(InventoryReader(file)) as reader:
        return reader.page(incarnation, after, round_compacted)


def advertised_locations(file: Path, digest: Digest) -> tuple[StoreId, ...]:
    """Return the stores that advertise a copy of the blob, or none if the inventory cannot be read."""
    with suppress(sqlite.Error), closing(InventoryReader(file)) as reader:
        return reader.locations(digest)
    return ()


def advertised_by(config: Config, stores: AbstractSet[str], digests: Sequence[Digest]) -> set[Digest]:
    """Return the blobs that one of `stores` advertises, or none if the running node's inventory cannot be read."""
    pattern = inventory_file(config, "*")  # The replicator deletes the files of earlier starts.
    for file in pattern.parent.glob(pattern.name):
        with suppress(sqlite.Error), closing(InventoryReader(file)) as reader:
            return reader.advertised_by(stores, digests)
    return set()


def advertised_anywhere(file: Path, digests: Sequence[Digest]) -> set[Digest]:
    """Return the blobs that this node or another one advertises, or all of them if the inventory cannot be read."""
    with suppress(sqlite.Error), closing(InventoryReader(file)) as reader:
        return reader.advertised(digests) | {digest for digest in digests if reader.locations(digest)}
    return set(digests)


class Inventory(InventoryReader):
    """A writable connection to the inventory. Only one may exist at a time."""

    @classmethod
    def open(cls, file: Path, store: StoreId) -> Self:
        """Open or create the inventory of this start, and delete earlier ones. Raises OSError and sqlite.Error."""
        file.parent.mkdir(mode=0o700, exist_ok=True)
        for other in file.parent.iterdir():
            if other.is_file() and not other.name.startswith(file.name):
                other.unlink(missing_ok=True)
        return cls(file, store)

    def __init__(self, file: Path, store: StoreId) -> None:
        self._connection = sqlite.connect(file, "rwc", busy_seconds=_BUSY_SECONDS)
        try:
            self._connection.execute("PRAGMA journal_mode = WAL")
            self._connection.execute("PRAGMA synchronous = OFF")
            with sqlite.transaction(self._connection):
                self._create_schema(store)
        except BaseException:
            self.close()
            raise

    def set_present(self, digests: Iterable[bytes], *, present: bool) -> None:
        """Record that this node now has copies of these blobs, or no longer has them."""
        with sqlite.transaction(self._connection) as connection:
            (last,) = connection.execute("SELECT last FROM meta").fetchone()
            for digest in digests:
                if present or connection.execute("SELECT 1 FROM local_blobs WHERE digest = ?", (digest,)).fetchone():
                    last += sqlite.write(connection, _UPSERT_CHANGE, (digest, last + 1, present))
            connection.execute("UPDATE meta SET last = ?", (last,))
            if not present:
                self._compact()

    def add_copy(self, digest: bytes) -> None:
        """Advertise a newly stored copy even if it is listed, because peers may have dropped the earlier entry."""
        with sqlite.transaction(self._connection) as connection:
            (last,) = connection.execute("UPDATE meta SET last = last + 1 RETURNING last").fetchall()[0]
            connection.execute("INSERT OR REPLACE INTO local_blobs VALUES (?, ?, 1)", (digest, last))

    def advertised_with_prefix(self, prefix: bytes) -> set[bytes]:
        """Return the packed digests that this node advertises and that start with `prefix`."""
        query = "SELECT digest FROM local_blobs WHERE digest BETWEEN ? AND ? AND present"
        return {digest for (digest,) in self._connection.execute(query, (prefix, last_with_prefix(prefix)))}

    def mark_scanned(self) -> None:
        """Record that the whole store has been scanned."""
        self._connection.execute("UPDATE meta SET scanned = 1")

    def cursor(self, member: str) -> InventoryCursor:
        """Return how far this node has synchronized the member's inventory."""
        query = "SELECT incarnation, sequence, compacted, round, complete FROM members WHERE name = ?"
        row = self._connection.execute(query, (member,)).fetchone()
        if row is None:
            return InventoryCursor()
        incarnation, sequence, compacted, round_number, complete = row
        return InventoryCursor(incarnation, sequence, compacted, round_number, bool(complete))

    def count(self, member: str) -> int:
        """Return the number of copies that the member is recorded as having."""
        row = self._connection.execute("SELECT copies FROM members WHERE name = ?", (member,)).fetchone()
        return row[0] if row else 0

    def apply_page(self, member: str, page: InventoryPage) -> None:
        """Apply a page of a member. Raises PeerProtocolError if it is out of order, or has too many blobs."""
        previous = self.cursor(member)
        cursor = previous.advance(page)
        if page.added and self.count(member) + len(page.added) > MAX_ADVERTISED_BLOBS:
            raise PeerProtocolError(f"{member} advertises more than {MAX_ADVERTISED_BLOBS} cached blobs")

        with sqlite.transaction(self._connection) as connection:
            member_id = self._upsert_member(member, page.store_id, cursor)
            connection.executemany(_UPSERT_COPY, [(digest, member_id, cursor.round) for digest in page.added])
            removed = [(digest, member_id) for digest in page.removed]
            connection.executemany("DELETE FROM copies WHERE digest = ? AND member = ?", removed)

            was_round_complete = previous.synced and previous.round == cursor.round
            if cursor.synced and not was_round_complete:
                connection.execute("DELETE FROM copies WHERE member = ? AND round <> ?", (member_id, cursor.round))

    def remove_stale(self, store: StoreId, digest: Digest) -> None:
        """Record that the store does not have the blob, even though its node advertised it."""
        query = "DELETE FROM copies WHERE digest = ? AND member IN (SELECT id FROM members WHERE store = ?)"
        self._connection.execute(query, (digest.packed, store))

    def _create_schema(self, store: StoreId) -> None:
        connection = self._connection
        if connection.execute("SELECT 1 FROM sqlite_schema WHERE name = 'meta'").fetchone():
            return
        for statement in _SCHEMA:
            connection.execute(statement)
        connection.execute("INSERT INTO meta VALUES (?, ?, 0, 0, 0)", (store, entropy.token_bytes(16).hex()))

    def _upsert_member(self, member: str, store: str, cursor: InventoryCursor) -> int:
        values = (member, store, *astuple(cursor))
        row = self._connection.execute(
            "INSERT INTO members VALUES (NULL, ?1, ?2, ?3, ?4, ?5, ?6, ?7, 0) ON CONFLICT (name) DO UPDATE SET"
            " store = ?2, incarnation = ?3, sequence = ?4, compacted = ?5, round = ?6, complete = ?7 RETURNING id",
            values,
        ).fetchall()
        member_id: int = row[0][0]
        return member_id

    def _compact(self) -> None:
        """Delete the oldest entries for removed blobs, keeping at most MAX_TOMBSTONES."""
        query = "SELECT sequence FROM local_blobs WHERE NOT present ORDER BY sequence DESC LIMIT 1 OFFSET ?"
        if row := self._connection.execute(query, (MAX_TOMBSTONES,)).fetchone():
            self._connection.execute("DELETE FROM local_blobs WHERE NOT present AND sequence <= ?", row)
            self._connection.execute("UPDATE meta SET compacted = ?", row)
