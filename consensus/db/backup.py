"""An online backup of a database, made through the writer's connection in steps of a few milliseconds.

The connection keeps writing between steps. SQLite also applies those writes to the pages already copied, so the backup
never restarts. The finished copy equals the database at the last step, which is a complete prefix of the log. No read
transaction is held in between, so the backup does not make SQLite's WAL grow.
"""

from __future__ import annotations

import os
from concurrent import futures
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import apsw

from consensus.errors import SnapshotError, SnapshotFull, SnapshotUnavailable
from consensus.system import clock, disk, sqlite

STEP_SECONDS = 0.01

_PAGES_PER_BATCH = 32  # Pages copied between two checks of the clock.
_CACHE_KIB = 2048  # Kept small, because the last step has to flush the target's page cache.


class OnlineBackup:
    """A backup in progress. Call `step` and `abandon` only from the thread that uses the source connection."""

    def __init__(self, source: sqlite.Connection, target: Path, step_seconds: float) -> None:
        self._source = source
        self._target = target
        self._step_seconds = step_seconds
        self._flushed_bytes = 0
        self._page_bytes: int = source.execute("PRAGMA page_size").fetchone()[0]
        self._ended = False
        self._failure: Exception | None = None
        self._resources = ExitStack()
        self._backup: apsw.Backup | None = None
        self._flusher = futures.ThreadPoolExecutor(1, thread_name_prefix="online-backup")
        self._flushing: futures.Future[None] | None = None

    def step(self) -> bool:
        """Copy for about `step_seconds`, and return whether more remains.

        Once this returns False, the target is a complete copy of the current database, but has not been fsynced. A
        failure does not affect the source, and is raised again by every later call.

        Raises:
            SnapshotFull: the disk is full.
            SnapshotUnavailable: the backup failed for another reason, or was abandoned.
        """
        if not self._ended:
            try:
                if self._copy_pages():
                    self._resources.close()
                    self._end()
            except (sqlite.Error, OSError) as error:
                self._failure = error
                self._end()
        if self._failure is not None:
            raise _to_snapshot_error(self._failure) from self._failure
        return not self._ended

    def abandon(self) -> None:
        """Stop the backup, finished or not. The caller must remove the target. Calling this again has no effect."""
        if not self._ended:
            self._failure = SnapshotUnavailable("the backup was abandoned")
            self._end()

    def _copy_pages(self) -> bool:
        """Copy until the step's time is over, and return whether the copy is complete."""
        if self._flushing is not None:
            if not futures.wait([self._flushing], self._step_seconds).done:
                return False  # Earlier pages are still being flushed, and the writer must not wait for that.
            self._flushing.result()

        deadline = clock.monotonic() + self._step_seconds
        self._backup = self._backup or self._start()
        while not self._backup.step(_PAGES_PER_BATCH):
            if clock.monotonic() >= deadline:
                self._start_flush(self._backup.page_count - self._backup.remaining)
                return False
        return True

    def _start(self) -> apsw.Backup:
        # The target is not used until it is complete and fsynced, so it needs no journal.
        target = self._resources.enter_context(closing(sqlite.connect(self._target)))
        target.execute("PRAGMA journal_mode = OFF")
        target.execute("PRAGMA synchronous = OFF")
        target.execute(f"PRAGMA cache_size = -{_CACHE_KIB}")
        return self._resources.enter_context(target.backup("main", self._source, "main"))

    def _start_flush(self, copied_pages: int) -> None:
        copied_bytes = copied_pages * self._page_bytes
        if copied_bytes - self._flushed_bytes >= disk.WRITEBACK_CHUNK_BYTES:
            self._flushed_bytes = copied_bytes
            self._flushing = self._flusher.submit(_flush, self._target)

    def _end(self) -> None:
        self._ended = True
        self._flusher.shutdown()
        with suppress(sqlite.Error):  # Closing a failed backup repeats its error.
            self._resources.close()


def _flush(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        disk.writeback(descriptor)
    finally:
        os.close(descriptor)


def _to_snapshot_error(error: Exception) -> SnapshotError:
    if isinstance(error, SnapshotError):
        return error
    if isinstance(error, apsw.FullError):
        return SnapshotFull("cannot copy the state database: the disk is full")
    return SnapshotUnavailable(f"cannot copy the state database: {error}")
