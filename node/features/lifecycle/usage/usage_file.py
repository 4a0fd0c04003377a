"""The SQLite file in which a member keeps its counts until they are in the log. It also works without a quorum.

Counts leave in numbered batches. A batch is synced to disk before it is proposed, and is proposed again until it is
acknowledged. The state machine ignores a number that it has seen, so no crash makes a count appear twice.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from pathlib import Path
from typing import NamedTuple

import msgspec

from consensus.model.projects import project_of
from consensus.state.apply.usage import add_counts
from consensus.state.commands.usage import MAX_COUNTS, UsageCount, UsageKind
from consensus.system import clock, entropy, sqlite
from node.features.identity.pulls.file import prepare_file
from node.replicator import incoming
from node.replicator.incoming import USAGE_FILE, BlobRead, IncomingChange

TRANSFERS_PER_STEP = 1000

_SCHEMA = (
    "CREATE TABLE usage_counts (id INTEGER PRIMARY KEY AUTOINCREMENT, day INTEGER, kind INTEGER, project TEXT,"
    " subject TEXT, detail TEXT, amount INTEGER, UNIQUE (day, kind, project, subject, detail))",
    "CREATE TABLE source (id TEXT, since_ms INTEGER, until_ms INTEGER, claimed_ms INTEGER, sequence INTEGER,"
    " batch BLOB)",
    "PRAGMA user_version = 1",
)


class UsageBatch(msgspec.Struct, frozen=True):
    """Counts on their way to the log. With them, the log has all that the file received up to `until_ms`."""

    source: str
    sequence: int
    since_ms: int
    until_ms: int
    counts: tuple[UsageCount, ...]


class FileMark(NamedTuple):
    """The id of the newest count that the file had at a time."""

    last_id: int
    time_ms: int


class UnsentPulls(NamedTuple):
    """Pulls of a manifest that are not in the log before it has the batch `sequence` of the file `source`."""

    source: str
    sequence: int
    digest: str
    pulls: int


class UsageFile:
    """A connection to a member's file, for one thread at a time. Everything blocks, and can raise sqlite.Error.

    With `is_synced`, each change is on the disk when its method returns, and so are all earlier changes.
    """

    def __init__(self, data_dir: Path, *, is_synced: bool = False) -> None:
        self._connection = sqlite.connect(data_dir / USAGE_FILE)
        try:
            prepare_file(self._connection)
            self._connection.execute(f"PRAGMA synchronous = {'FULL' if is_synced else 'NORMAL'}")
            if not self._has_schema():
                self._create_schema()
            incoming.create_tables(self._connection)
        except sqlite.Error:
            self.close()
            raise

    @property
    def connection(self) -> sqlite.Connection:
        """The connection, for the tables of pulls that the file also has."""
        return self._connection

    def close(self) -> None:
        """Close the connection."""
        self._connection.close()

    def add(self, counts: Iterable[UsageCount]) -> None:
        """Add all of the counts or none."""
        with sqlite.transaction(self._connection) as connection:
            add_counts(connection, counts)

    def count_incoming(self, counts_of: Callable[[list[IncomingChange]], Iterable[UsageCount]], since_ms: int) -> bool:
        """Count some changes to the incoming transfers since a time. Return whether more changes may remain."""
        with sqlite.transaction(self._connection) as connection:
            incoming.forget_before(connection, since_ms)
            changes = incoming.take_changes(connection, TRANSFERS_PER_STEP)
            add_counts(connection, counts_of(changes))
        return len(changes) == TRANSFERS_PER_STEP

    def read_cursor(self, member: str) -> int:
        """Return the `last_id` that `add_reads` last got for a member, or 0."""
        return incoming.read_cursor(self._connection, member)

    def add_reads(self, member: str, reads: Iterable[BlobRead], last_id: int) -> None:
        """Mark the incoming transfers that clients have pulled through another member of the region."""
        incoming.add_reads_of(self._connection, member, reads, last_id)

    def claim_flush(self, interval_ms: int) -> bool:
        """Return True, unless any process of the member got True within the interval."""
        update = "UPDATE source SET claimed_ms = ?1 WHERE abs(?1 - claimed_ms) >= ?2"
        return sqlite.write(self._connection, update, (clock.cluster_ms(), interval_ms)) > 0

    def sent_until_ms(self) -> int:
        """Return the time up to which the log has the counts of this file, or 0 if it has no batch yet."""
        until_ms: int = self._connection.execute("SELECT until_ms FROM source").fetchone()[0]
        return until_ms

    def confirm_if_empty(self) -> bool:
        """If the log knows this file and has all of its counts, advance `sent_until_ms` and return True."""
        update = (
            "UPDATE source SET until_ms = ?"
            " WHERE until_ms > 0 AND batch IS NULL AND NOT EXISTS (SELECT 1 FROM usage_counts)"
        )
        return sqlite.write(self._connection, update, (clock.cluster_ms(),)) > 0

    def unsent_pulls(self, repository: str, digests: Collection[str], days: Collection[int]) -> list[UnsentPulls]:
        """Return the pulls of some manifests on some days, including those in a batch that is not acknowledged."""
        query = (
            "SELECT detail, sum(amount) FROM usage_counts WHERE day IN (SELECT value FROM json_each(?))"
            " AND kind = ? AND project = ? AND subject = ? GROUP BY detail"
        )
        values = (str(list(days)), UsageKind.IMAGE_PULLS, project_of(repository), repository)
        with sqlite.transaction(self._connection, "DEFERRED") as connection:
            source, sequence, batch = connection.execute("SELECT id, sequence, batch FROM source").fetchone()
            found = [UnsentPulls(source, sequence + 1, *row) for row in connection.execute(query, values)]

        batched = msgspec.msgpack.decode(batch, type=UsageBatch).counts if batch else ()
        for count in batched:
            is_image = count.kind is UsageKind.IMAGE_PULLS
            if is_image and count.subject == repository and count.day in days:
                found.append(UnsentPulls(source, sequence, count.detail, count.amount))
        return [pulls for pulls in found if pulls.digest in digests]

    def mark(self) -> FileMark:
        """Return the current end of the file."""
        now_ms = clock.cluster_ms()
        (last_id,) = self._connection.execute("SELECT coalesce(max(id), 0) FROM usage_counts").fetchone()
        return FileMark(last_id, now_ms)

    def next_batch(self, mark: FileMark) -> UsageBatch:
        """Return the batch that is not acknowledged yet, or else a new one with the oldest counts up to `mark`."""
        with sqlite.transaction(self._connection) as connection:
            query = "SELECT id, since_ms, until_ms, sequence, batch FROM source"
            source, since_ms, until_ms, sequence, unacknowledged = connection.execute(query).fetchone()
            if unacknowledged:
                return msgspec.msgpack.decode(unacknowledged, type=UsageBatch)

            rows = connection.execute(
                "DELETE FROM usage_counts WHERE id IN (SELECT id FROM usage_counts WHERE id <= ? ORDER BY id LIMIT ?)"
                " RETURNING day, kind, project, subject, detail, amount",
                (mark.last_id, MAX_COUNTS),
            ).fetchall()
            counts = tuple(UsageCount(day, UsageKind(kind), *rest) for day, kind, *rest in rows)
            is_last = len(counts) < MAX_COUNTS
            batch = UsageBatch(source, sequence + 1, since_ms, mark.time_ms if is_last else until_ms, counts)
            encoded = msgspec.msgpack.encode(batch)
            connection.execute("UPDATE source SET sequence = ?, batch = ?", (batch.sequence, encoded))
            return batch

    def acknowledge(self, batch: UsageBatch) -> None:
        """Record that the log has a batch."""
        update = "UPDATE source SET batch = NULL, until_ms = ? WHERE sequence = ?"
        self._connection.execute(update, (batch.until_ms, batch.sequence))

    def _has_schema(self) -> bool:
        return bool(self._connection.execute("PRAGMA user_version").fetchone()[0])

    def _create_schema(self) -> None:
        with sqlite.transaction(self._connection) as connection:
            if not self._has_schema():  # Another process may have been faster.
                for statement in _SCHEMA:
                    connection.execute(statement)
                source = (entropy.token_bytes(16).hex(), clock.cluster_ms())
                connection.execute("INSERT INTO source VALUES (?, ?, 0, 0, 0, NULL)", source)
