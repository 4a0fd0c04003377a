"""The blobs that have arrived from other regions, and whether clients have pulled them since.

The source counts the bytes that it sends (`node.cluster.traffic`). Only the destination knows which bytes it reused,
and which were pulled. The replicator writes both to the member's usage file, where the `usage` feature collects them.
"""

import asyncio
import logging
import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from consensus.model.names import Digest, StoreId
from consensus.state.commands.usage import DAY_MS
from consensus.system import clock, sqlite
from node.runtime import threads
from replication.fetch.outcomes import TransferRecord
from replication.peers.messages import CAUSES_FOR_PULLS, TransferCause, TransferReason
from replication.timing import RECHECK_SECONDS

USAGE_FILE = "usage.sqlite"
MAX_BUFFERED = 20_000  # Transfers, and reads. The buffers fill only while the file cannot be written.
MAX_TRANSFERS = 1_000_000  # A blob that is not pulled before this many others have arrived counts as never pulled.
KEEP_READS_MS = DAY_MS  # For the other members of the region, and for transfers that are still running.

_SCHEMA = """
PRAGMA journal_mode = WAL;
CREATE TABLE IF NOT EXISTS incoming (
  id INTEGER PRIMARY KEY, digest TEXT, started_ms INTEGER, source TEXT, cause TEXT, repository TEXT, rule TEXT,
  early_bytes INTEGER, reused_bytes INTEGER, chunk_list_bytes INTEGER, is_pulled INTEGER, is_counted INTEGER
);
CREATE INDEX IF NOT EXISTS incoming_by_digest ON incoming (digest);
CREATE INDEX IF NOT EXISTS incoming_to_count ON incoming (id) WHERE is_pulled OR NOT is_counted;
CREATE TABLE IF NOT EXISTS blob_reads (id INTEGER PRIMARY KEY AUTOINCREMENT, digest TEXT UNIQUE, time_ms INTEGER);
CREATE INDEX IF NOT EXISTS blob_reads_by_time ON blob_reads (time_ms);
CREATE TABLE IF NOT EXISTS read_cursors (member TEXT PRIMARY KEY, last_id INTEGER);
"""
_ADD_TRANSFER = (
    "INSERT INTO incoming VALUES (NULL, ?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9,"
    " EXISTS (SELECT 1 FROM blob_reads WHERE digest = ?1 AND time_ms >= ?2), 0)"
)
_NEXT_CHANGES = (
    "SELECT id, digest, started_ms, source, cause, repository, rule, early_bytes, reused_bytes, chunk_list_bytes,"
    " NOT is_counted, is_pulled FROM incoming WHERE is_pulled OR NOT is_counted ORDER BY id LIMIT ?"
)

BlobRead = tuple[str, int]  # A digest, and the time at which a client last pulled that blob.

log = logging.getLogger(__name__)


class IncomingTransfer(NamedTuple):
    """The part of one transfer that came from the region `source`. `early_bytes` came before any client asked."""

    digest: str
    started_ms: int
    source: str
    cause: str
    repository: str
    rule: str
    early_bytes: int
    reused_bytes: int
    chunk_list_bytes: int

    @property
    def reason(self) -> TransferReason:
        """The reason of the transfer."""
        return TransferReason(TransferCause(self.cause), self.repository, self.rule)


class IncomingChange(NamedTuple):
    """A transfer that has not been counted yet, or that has been pulled, or both."""

    transfer: IncomingTransfer
    is_new: bool
    is_pulled: bool


def create_tables(connection: sqlite.Connection) -> None:
    """Create the tables of this module in a usage file, if they are missing."""
    sqlite.run_script(connection, _SCHEMA)


def mark_pulled(connection: sqlite.Connection, reads: Iterable[BlobRead]) -> None:
    """Mark the transfers that had started before these reads."""
    connection.executemany("UPDATE incoming SET is_pulled = 1 WHERE digest = ? AND started_ms <= ?", list(reads))


def take_changes(connection: sqlite.Connection, limit: int) -> list[IncomingChange]:
    """Return the oldest changes, and record that they are counted. Count them in the same transaction."""
    changes = []
    for row_id, *fields, is_new, is_pulled in connection.execute(_NEXT_CHANGES, (limit,)).fetchall():
        transfer = IncomingTransfer(*fields)
        if transfer.early_bytes and not is_pulled:
            connection.execute("UPDATE incoming SET is_counted = 1 WHERE id = ?", (row_id,))
        else:
            connection.execute("DELETE FROM incoming WHERE id = ?", (row_id,))
        changes.append(IncomingChange(transfer, bool(is_new), bool(is_pulled)))
    return changes


def forget_before(connection: sqlite.Connection, time_ms: int) -> None:
    """Delete the transfers that precede the first one that started at or after a time."""
    first_kept = connection.execute("SELECT id FROM incoming WHERE started_ms >= ? ORDER BY id LIMIT 1", (time_ms,))
    if rows := first_kept.fetchall():
        connection.execute("DELETE FROM incoming WHERE id < ?", rows[0])
    else:
        connection.execute("DELETE FROM incoming")


def reads_after(connection: sqlite.Connection, last_id: int, limit: int) -> tuple[list[BlobRead], int]:
    """Return the reads that follow an id, and the id of the last of them. An id from a deleted file counts as 0."""
    ((highest_id,),) = connection.execute("SELECT coalesce(max(id), 0) FROM blob_reads").fetchall()
    after = last_id if last_id <= highest_id else 0
    query = "SELECT id, digest, time_ms FROM blob_reads WHERE id > ? ORDER BY id LIMIT ?"
    rows = connection.execute(query, (after, limit)).fetchall()
    return [(digest, time_ms) for _, digest, time_ms in rows], rows[-1][0] if rows else after


def read_cursor(connection: sqlite.Connection, member: str) -> int:
    """Return the id of the last read that this member has got from another one, or 0."""
    rows = connection.execute("SELECT last_id FROM read_cursors WHERE member = ?", (member,)).fetchall()
    return int(rows[0][0]) if rows else 0


def add_reads_of(connection: sqlite.Connection, member: str, reads: Iterable[BlobRead], last_id: int) -> None:
    """Apply the reads of another member of the region, and advance its cursor."""
    with sqlite.transaction(connection):
        mark_pulled(connection, reads)
        connection.execute("INSERT OR REPLACE INTO read_cursors VALUES (?, ?)", (member, last_id))


class IncomingRecorder:
    """Writes the replicator's finished transfers and its clients' reads to the file, while `run` is running."""

    def __init__(self, data_dir: Path, region: str, region_of: Callable[[StoreId], str | None]) -> None:
        self._path = data_dir / USAGE_FILE
        self._region = region
        self._region_of = region_of
        self._transfers = deque[IncomingTransfer](maxlen=MAX_BUFFERED)
        self._reads = deque[BlobRead](maxlen=MAX_BUFFERED)
        self._has_work = asyncio.Event()
        self._connection: sqlite.Connection | None = None
        self._writer = ThreadPoolExecutor(1, thread_name_prefix="incoming")
        self._has_failed = False

    def record_transfer(self, record: TransferRecord) -> None:
        """Record a transfer that has ended, whether or not it has succeeded."""
        self._transfers.extend(self._transfers_of(record))
        self._has_work.set()

    def record_reads(self, digests: Iterable[Digest]) -> None:
        """Record that clients have just pulled these blobs."""
        now_ms = clock.cluster_ms()
        self._reads.extend((str(digest), now_ms) for digest in digests)
        self._has_work.set()

    async def run(self) -> None:
        """Write the records shortly after they are made, until cancelled."""
        while True:
            await self._has_work.wait()
            await asyncio.sleep(RECHECK_SECONDS)
            self._has_work.clear()
            await threads.run(self._writer, self._flush)

    async def close(self) -> None:
        """Write the remaining records, and close the file."""
        self._writer.submit(self._flush)
        await threads.run(self._writer, self._close_file)
        self._writer.shutdown()

    def _transfers_of(self, record: TransferRecord) -> Iterator[IncomingTransfer]:
        if record.request is None:
            return
        reason = record.request.reason
        is_awaited = reason.cause is TransferCause.PULL and record.was_requested
        is_early = reason.cause in CAUSES_FOR_PULLS and not is_awaited
        started_ms = clock.cluster_ms() - math.ceil(1000 * record.seconds)
        names = (reason.cause.value, reason.repository, reason.rule)

        moved = record.by_source
        for store in moved.received.keys() | moved.reused.keys():
            source = self._region_of(store)
            early_bytes = moved.received[store] + moved.chunk_lists[store] if is_early else 0
            sizes = (early_bytes, moved.reused[store], moved.chunk_lists[store])
            if source and source != self._region and any(sizes):
                yield IncomingTransfer(str(record.request.digest), started_ms, source, *names, *sizes)

    def _flush(self) -> None:
        """Move the buffers to the file. After a failure, the next call writes their records."""
        transfers = [self._transfers.popleft() for _ in range(len(self._transfers))]
        reads = [self._reads.popleft() for _ in range(len(self._reads))]
        if not (transfers or reads):
            return

        try:
            self._write(transfers, reads)
            self._has_failed = False
        except sqlite.Error as error:
            if not self._has_failed:
                log.warning("usage_not_recorded", extra={"reason": str(error)})
            self._has_failed = True
            self._transfers.extend(transfers)
            self._reads.extend(reads)
            self._close_file()

    def _write(self, transfers: Sequence[IncomingTransfer], reads: Sequence[BlobRead]) -> None:
        if self._connection is None:
            self._connection = sqlite.connect(self._path)
            self._connection.execute("PRAGMA synchronous = NORMAL")
            create_tables(self._connection)

        with sqlite.transaction(self._connection) as connection:
            connection.executemany(_ADD_TRANSFER, transfers)
            connection.execute("DELETE FROM incoming WHERE id <= (SELECT max(id) FROM incoming) - ?", (MAX_TRANSFERS,))
            mark_pulled(connection, reads)
            connection.executemany("INSERT OR REPLACE INTO blob_reads (digest, time_ms) VALUES (?, ?)", reads)
            connection.execute("DELETE FROM blob_reads WHERE time_ms < ?", (clock.cluster_ms() - KEEP_READS_MS,))

    def _close_file(self) -> None:
        if self._connection:
            self._connection.close()
            self._connection = None
