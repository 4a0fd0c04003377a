"""Background checkpoints of SQLite's WAL, so that commits never wait for the disk.

A commit does not fsync, but its pages must eventually move from the WAL into the database. That means thousands of
scattered page writes and two fsyncs, which would stall the state machine for tenths of a second. A second connection
does this work in its own thread, without blocking the writer or readers. The writer then checkpoints the few pages
added in the meantime, which lets the WAL restart from its beginning.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, suppress

from consensus.system import heartbeats, sqlite

_ROWS_PER_CHECKPOINT = 8192  # Rows changed between two checkpoints, which amounts to a few thousand pages.

_PASSES = 3  # Consecutive passes per checkpoint. Each pass leaves less for the writer.

_CHECKPOINT = "PRAGMA wal_checkpoint(PASSIVE)"


class Checkpointer:
    """The background checkpointer for one writer connection. Use it only from the writer's thread.

    `connect` opens another connection to the same database.
    """

    def __init__(self, writer: sqlite.Connection, connect: Callable[[], sqlite.Connection]) -> None:
        self._writer = writer
        self._connect = connect
        self._executor = ThreadPoolExecutor(1, thread_name_prefix="checkpointer")
        self._checkpointed_changes = writer.total_changes()
        self._running: Future[None] | None = None

    def step(self) -> None:
        """Start a checkpoint if one is due, or complete a finished one. Call this between transactions."""
        if self._running is None:
            if self._writer.total_changes() - self._checkpointed_changes >= _ROWS_PER_CHECKPOINT:
                self._checkpointed_changes = self._writer.total_changes()
                self._running = self._executor.submit(self._run_passes)
        elif self._running.done():
            self._running = None
            _checkpoint(self._writer)

    def close(self) -> None:
        """Wait for any running checkpoint. Call this before closing the writer. Calling it again has no effect."""
        self._executor.shutdown()

    def _run_passes(self) -> None:
        with suppress(sqlite.Error), closing(self._connect()) as connection:
            for _ in range(_PASSES):
                _checkpoint(connection)


@heartbeats.long_job("checkpoint")
def _checkpoint(connection: sqlite.Connection) -> None:
    # Errors are safe to ignore: the pages stay in the WAL, where later commits and checkpoints find them.
    with suppress(sqlite.Error):
        connection.execute(_CHECKPOINT).fetchone()
