"""The log engine of a standalone node.

It implements `consensus.log.port` directly on the write-ahead log. Appends use group commit. They wait in a queue, and
one writer thread writes, syncs and completes all queued appends together. All appends that arrive during one sync
therefore share the next. The newest entries are also cached in memory, up to a limit, so an apply loop that keeps up
does not read the disk.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import queue
import threading
from collections.abc import AsyncIterator
from pathlib import Path
from typing import NamedTuple, Self

from consensus.errors import InvalidCommand, LogError, LogFull, LogUnavailable
from consensus.log.port import MAX_PAYLOAD_BYTES, Entry, LogStatus
from consensus.log.tail_cache import OVERHEAD_BYTES, TailCache
from consensus.log.wal import DEFAULT_SEGMENT_BYTES, Wal
from consensus.system import heartbeats

MAX_PENDING_BYTES = 64 * 1024 * 1024


_MAX_WRITE_BYTES = 8 * 1024 * 1024

_logger = logging.getLogger(__name__)


class _PendingAppend(NamedTuple):
    payload: bytes
    future: asyncio.Future[int]


class StandaloneLog:
    """The log of a single node.

    The node is always the leader, in term 1, and every entry on its disk is committed.
    """

    def __init__(self, wal: Wal, node_id: str) -> None:
        self._wal = wal
        self._node_id = node_id
        self._queue: queue.SimpleQueue[_PendingAppend | None] = queue.SimpleQueue()
        self._pending_bytes = 0
        self._tail = TailCache()
        self._watchers: set[asyncio.Future[None]] = set()
        self._failure: LogError | None = None
        self._closing = False
        self._closed = False
        self._writer = threading.Thread(target=self._write_loop, name="log-writer", daemon=True)
        self._writer.start()

    @classmethod
    def open(
        cls,
        directory: Path,
        *,
        segment_bytes: int = DEFAULT_SEGMENT_BYTES,
        node_id: str = "standalone",
        lock_seconds: float = 10.0,
    ) -> Self:
        """Open or create the log in `directory`.

        The call blocks while the log is read and verified. It does not need an event loop.

        Raises:
            LogCorrupt: the log is corrupt.
            LogFull: the disk is full.
            LogUnavailable: another process holds the log's lock, or the disk failed.
        """
        return cls(Wal.open(directory, segment_bytes=segment_bytes, lock_seconds=lock_seconds), node_id)

    async def append(self, payload: bytes) -> int:
        """Append an entry and return its index once it is on disk (see `Log.append`).

        If the queued appends would exceed MAX_PENDING_BYTES, the call fails immediately with LogUnavailable instead of
        waiting. In that case the entry is certainly not in the log.
        """
        if len(payload) > MAX_PAYLOAD_BYTES:
            raise InvalidCommand(f"log entry too large: {len(payload)} bytes, the limit is {MAX_PAYLOAD_BYTES}")

        self._check_usable()
        size = len(payload) + OVERHEAD_BYTES
        if self._pending_bytes + size > MAX_PENDING_BYTES:
            raise LogUnavailable(
                f"the log's write queue is full: {self._pending_bytes} bytes are waiting for the disk; try again later"
            )

        future: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._pending_bytes += size
        self._queue.put(_PendingAppend(payload, future))
        return await future

    async def entries(self, after: int) -> AsyncIterator[tuple[Entry, ...]]:
        """Yield batches of committed entries with index > `after`, waiting for new ones (see `Log.entries`)."""
        while not self._closed:
            if self._failure is not None:
                raise LogUnavailable(str(self._failure)) from self._failure
            if after >= self._wal.last_index:
                await self._wait_for_change()
                continue
            batch = self._tail.batch(after) if after >= self._wal.first_index - 1 else ()
            batch = batch or await asyncio.to_thread(self._wal.read, after)
            if batch and not self._closed:
                yield tuple(batch)
                after = batch[-1].index

    async def read_index(self) -> int:
        """Return the last index immediately.

        It is a valid read index, because only this node acknowledges appends.
        """
        self._check_usable()
        return self._wal.last_index

    async def compact(self, upto: int, *, keep_bytes: int = 0) -> None:
        """Delete whole segments of entries up to `upto`, but never the active segment (see `Log.compact`)."""
        self._check_usable()
        await asyncio.to_thread(self._wal.compact, upto, keep_bytes=keep_bytes)

    @property
    def status(self) -> LogStatus:
        """The current status of the log. This node is always the leader."""
        return LogStatus(
            term=1, leader=self._node_id, is_leader=True, first_index=self._wal.first_index, commit=self._wal.last_index
        )

    async def close(self) -> None:
        """Close the log. The write in progress is completed, and appends that are still queued fail."""
        if not self._closing:
            self._closing = True
            self._queue.put(None)
        await asyncio.to_thread(self._writer.join)
        self._closed = True
        self._notify_watchers()
        await asyncio.to_thread(self._wal.close)

    def _check_usable(self) -> None:
        if self._closing:
            raise LogUnavailable("the log is closed")
        if self._failure is not None:
            raise LogUnavailable(str(self._failure)) from self._failure

    async def _wait_for_change(self) -> None:
        """Wait for the next commit, failure or close."""
        watcher: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._watchers.add(watcher)
        try:
            await watcher
        finally:
            self._watchers.discard(watcher)

    def _notify_watchers(self) -> None:
        for watcher in self._watchers:
            if not watcher.done():
                watcher.set_result(None)

    def _write_loop(self) -> None:
        while batch := self._next_batch():
            first_index = 0
            error = None
            try:
                first_index = self._write(batch)
            except LogError as exc:
                error = exc
            except Exception as exc:
                # Report the failure here. Otherwise this thread would die unnoticed.
                _logger.exception("wal_write_failed")
                error = self._wal.fail(f"the log writer thread failed: {exc!r}")
            # A closed event loop raises RuntimeError, and has no waiters left to notify.
            with contextlib.suppress(RuntimeError):
                batch[0].future.get_loop().call_soon_threadsafe(self._complete_batch, batch, first_index, error)

    def _write(self, batch: list[_PendingAppend]) -> int:
        if self._closing:
            raise LogUnavailable("the log is closed")
        with heartbeats.job("log writer"):
            return self._wal.append([payload for payload, _ in batch])

    def _next_batch(self) -> list[_PendingAppend]:
        """Wait for appends and dequeue them, up to _MAX_WRITE_BYTES.

        Return none once the log is closed and drained.
        """
        batch: list[_PendingAppend] = []
        size = 0
        while (pending := self._queue.get()) is not None:
            batch.append(pending)
            size += len(pending.payload)
            if size >= _MAX_WRITE_BYTES or self._queue.empty():
                return batch
        if batch:
            self._queue.put(None)
        return batch

    def _complete_batch(self, batch: list[_PendingAppend], first_index: int, error: LogError | None) -> None:
        """Deliver the result of a write to the waiting appends and readers. Runs on the event loop."""
        for index, (payload, future) in enumerate(batch, start=first_index):
            self._pending_bytes -= len(payload) + OVERHEAD_BYTES
            if error is None:
                self._tail.add(Entry(index, payload))
            if future.done():
                continue
            if error is None:
                future.set_result(index)
            else:
                future.set_exception(type(error)(*error.args))

        if error is not None and not isinstance(error, LogFull) and not self._closing:
            self._failure = error
        self._notify_watchers()
