"""Writes to the log in etcd: appending batches, and trimming.

A batch is acknowledged when this node's watch delivers it, because its index is known only then. A failed write is not
retried here. The proposer retries its command, and the state machine applies it only once.

Several batches of commands can be in flight, and etcd may handle them in any order. Each one is therefore written on
the condition that the previous one is in the log. If it has overtaken that one, it is sent again after it. No
new batch starts until then. It would fail its condition too, as would every later one for as long as commands arrive.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple

import msgspec

from consensus.errors import LogError, LogFull, LogUnavailable
from consensus.etcd import api_pb2 as api
from consensus.etcd.client import CALL_SECONDS, EtcdConnection, changed_at, delete, exists, put, unchanged_after
from consensus.etcd.follower import LogFollower
from consensus.etcd.keys import CHUNK_BYTES, BatchKind, Floor, LogBatch, encode_batch
from consensus.log.tail_cache import OVERHEAD_BYTES
from consensus.system import clock, overload
from consensus.transport.log_throttle import ThrottledLogger

MAX_PENDING_BYTES = 64 * 1024 * 1024
MAX_KEEP_BYTES = 64 * 1024 * 1024  # etcd holds its data in memory, and may be shared.
MAX_KEEP_BATCHES = 20_000  # A node that starts lists all batches.
CONCURRENT_BATCHES = 4

_BATCH_ENTRIES = 500
_MIN_BYTES_PER_SECOND = 50_000
_FULL_REPORT_SECONDS = 300.0
_DELETE_BATCHES = 1000  # etcd applies nothing else during a deletion.

_Append = tuple[bytes, asyncio.Future[int]]
_logger = logging.getLogger(__name__)


class _SentBatch(NamedTuple):
    name: str
    ended: asyncio.Event  # Set when etcd has stored the batch, or the write has failed.


class LogWriter:
    """The writer of one node. `run` must be running."""

    def __init__(self, follower: LogFollower) -> None:
        self._follower = follower
        self._keys = follower.keys
        self._view = follower.view
        self._view.on_batch = self._on_batch
        self._queue: deque[_Append] = deque()
        self._has_work = asyncio.Event()
        self._pending_bytes = 0
        self._sent: dict[str, asyncio.Future[LogBatch]] = {}
        self._last_commands: _SentBatch | None = None
        self._is_out_of_order = False  # Whether a batch of commands has to be sent again.
        self._overload = overload.OverloadDetector(clock.monotonic())
        self._full: tuple[str, float] | None = None  # The error and its time, if the last write found etcd full.
        self._log = ThrottledLogger(_logger)

    @property
    def problem(self) -> str:
        """The error of the last write if it found etcd full in the last few minutes, or ""."""
        if self._full is None:
            return ""
        error, failed_at = self._full
        return error if clock.monotonic() - failed_at < _FULL_REPORT_SECONDS else ""

    async def run(self) -> None:
        """Send the queued commands until cancelled. The commands that arrive during a write share the next batch."""
        try:
            async with asyncio.TaskGroup() as tasks:
                await self._start_batches(tasks)
        finally:
            _fail(self._queue, LogUnavailable("the log is closed"))

    async def append(self, payload: bytes) -> int:
        """Append a command and return its index (see `Log.append`)."""
        size = len(payload) + OVERHEAD_BYTES
        if self._pending_bytes + size > MAX_PENDING_BYTES:
            raise LogUnavailable(f"too many pending proposals ({self._pending_bytes} bytes); try again later")
        future: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._pending_bytes += size
        self._queue.append((payload, future))
        self._has_work.set()
        return await future

    async def write(
        self,
        kind: BatchKind,
        payloads: Sequence[bytes],
        conditions: Sequence[api.Compare] = (),
        operations: Sequence[api.RequestOp] = (),
    ) -> LogBatch:
        """Append one batch, and run `operations` in the same transaction, if all conditions hold.

        Raises:
            LogFull: etcd is out of space, and the batch is not in the log.
            LogUnavailable: a condition does not hold, or the batch may or may not be in the log.
        """
        name, value = encode_batch(kind, payloads, self._view.commit)
        seen: asyncio.Future[LogBatch] = asyncio.get_running_loop().create_future()
        self._sent[name] = seen
        try:
            try:
                if kind == "c":
                    await self._commit_in_order(name, value, conditions, operations)
                else:
                    await self._commit(name, value, conditions, operations)
                self._full = None
            except LogFull as error:
                self._full = str(error), clock.monotonic()
                self._log.warning("etcd_full", "", reason=str(error))
                await self._follower.barrier()
                if not seen.done():
                    raise
            await asyncio.wait([seen], timeout=CALL_SECONDS)
            if not seen.done():
                raise LogUnavailable(self._follower.problem or "etcd has stored the entry, but has not delivered it")
            return seen.result()
        finally:
            del self._sent[name]

    async def trim(self, member_id: str, durable: int, keep_bytes: int) -> None:
        """Record that this member's state is durable up to `durable`, and trim what a majority of the voters has.

        One member's checkpoint is not enough, because etcd has the only copy of the log.

        Raises:
            LogError: etcd is unavailable or full.
        """
        keys = self._keys
        view = self._view
        connection = self._follower.connection
        await connection.write([exists(keys("head"))], [put(keys(f"checkpoints/{member_id}"), b"%d" % durable)])

        upto = await self._majority_checkpoint(connection)
        count = trimmable(view.batches, upto, min(keep_bytes, MAX_KEEP_BYTES))
        if not count:
            return

        trimmed = view.batches[:count]
        last = view.batches[count - 1]
        floor = Floor(last.last_index, last.revision, view.floor.version + count)
        limit = min([f"{floor.index:019}", *(batch.name for batch in view.batches[count:])])
        unchanged = changed_at(keys("floor"), view.revisions["floor"])
        if not await connection.write([unchanged], [put(keys("floor"), msgspec.json.encode(floor))]):
            return

        names = sorted(batch.name for batch in trimmed if batch.name < limit)
        for name in [*names[_DELETE_BATCHES::_DELETE_BATCHES], limit]:
            log_range = keys("log/"), keys(f"log/{name}")
            # A delayed write can add a key to this range. The next trim then deletes the range.
            deletions = [delete(*log_range), delete(keys("chunks/"), keys(f"chunks/{name}"))]
            await connection.write([unchanged_after(*log_range, floor.revision)], deletions)
        while view.floor.version < floor.version and await self._follower.changed.wait(CALL_SECONDS):
            pass

    async def _majority_checkpoint(self, connection: EtcdConnection) -> int:
        """Return the highest index up to which the states of a majority of the voters are durable."""
        start, end = self._keys.under("checkpoints")
        reply = await connection.get(api.RangeRequest(key=start, range_end=end))
        checkpoints = {stored.key: int(stored.value[:19]) for stored in reply.kvs if stored.value.isdigit()}

        voter_keys = [self._keys(f"checkpoints/{voter.id}") for voter in self._view.membership.voters]
        indexes = sorted(checkpoints.get(key, 0) for key in voter_keys)
        return indexes[(len(indexes) - 1) // 2] if indexes else 0

    async def _commit_in_order(
        self, name: str, value: bytes, conditions: Sequence[api.Compare], operations: Sequence[api.RequestOp]
    ) -> None:
        previous = self._last_commands
        self._last_commands = sent = _SentBatch(name, asyncio.Event())
        try:
            if previous and not previous.ended.is_set():
                follows_previous = exists(self._keys(f"log/{previous.name}"))
                if await self._try_commit(name, value, [*conditions, follows_previous], operations):
                    return
                self._is_out_of_order = True
                await previous.ended.wait()
            await self._commit(name, value, conditions, operations)
        finally:
            sent.ended.set()

    async def _commit(
        self, name: str, value: bytes, conditions: Sequence[api.Compare], operations: Sequence[api.RequestOp]
    ) -> None:
        if not await self._try_commit(name, value, conditions, operations):
            raise LogUnavailable("another change was made in etcd at the same time; try again")

    async def _try_commit(
        self, name: str, value: bytes, conditions: Sequence[api.Compare], operations: Sequence[api.RequestOp]
    ) -> bool:
        keys = self._keys
        connection = self._follower.connection
        is_usable = [exists(keys("head")), changed_at(keys("stopped"), 0)]
        chunks = keys.chunks(name, len(value))
        for number, key in enumerate(chunks):
            await connection.write(is_usable, [put(key, value[number * CHUNK_BYTES : (number + 1) * CHUNK_BYTES])])

        batch = [put(keys(f"log/{name}"), b"" if chunks else value), put(keys("head"))]
        # etcd can also lose a write without a new term, as when a link fails, so a small write is not given long.
        seconds = min(self._follower.timeout_seconds + len(value) / _MIN_BYTES_PER_SECOND, CALL_SECONDS)
        return await connection.write([*is_usable, *map(exists, chunks), *conditions], [*batch, *operations], seconds)

    def _on_batch(self, batch: LogBatch) -> None:
        if (seen := self._sent.get(batch.name)) and not seen.done():
            seen.set_result(batch)

    async def _start_batches(self, tasks: asyncio.TaskGroup) -> None:
        slots = asyncio.Semaphore(CONCURRENT_BATCHES)
        while True:
            await slots.acquire()
            appends = await self._next_batch()

            sending = tasks.create_task(self._send_batch(appends))
            sending.add_done_callback(partial(_end_batch, appends, slots))
            if self._overload.is_overloaded(clock.monotonic()):
                # Every member receives every batch, so the work would grow with the square of their number.
                await asyncio.sleep(overload.batch_seconds(len(self._view.membership.members) - 1))
                await asyncio.wait([sending], timeout=overload.SLOW_SECONDS)

    async def _next_batch(self) -> list[_Append]:
        while True:
            if self._is_out_of_order and self._last_commands:
                await self._last_commands.ended.wait()
                self._is_out_of_order = False

            if appends := self._take():
                return appends
            self._has_work.clear()
            await self._has_work.wait()

    async def _send_batch(self, appends: Sequence[_Append]) -> None:
        try:
            batch = await self.write("c", [payload for payload, _ in appends])
        except LogError as error:
            _fail(appends, error)
            return

        for index, (_, future) in enumerate(appends, batch.first_index):
            with suppress(asyncio.InvalidStateError):  # The caller was cancelled.
                future.set_result(index)

    def _take(self) -> list[_Append]:
        appends: list[_Append] = []
        size = 0
        while self._queue and len(appends) < _BATCH_ENTRIES:
            payload, future = self._queue[0]
            size += len(payload) + OVERHEAD_BYTES
            if appends and size > CHUNK_BYTES:
                break
            self._queue.popleft()
            self._pending_bytes -= len(payload) + OVERHEAD_BYTES
            if not future.done():
                appends.append((payload, future))
        return appends


def trimmable(batches: Sequence[LogBatch], upto: int, keep_bytes: int) -> int:
    """Return how many of the oldest batches end at or before `upto`, and are not among the newest `keep_bytes`."""
    count = len(batches)
    kept_bytes = 0
    while count:
        is_needed = batches[count - 1].last_index > upto
        is_retained = kept_bytes < keep_bytes and len(batches) - count < MAX_KEEP_BATCHES
        if not is_needed and not is_retained:
            break
        count -= 1
        kept_bytes += batches[count].size_bytes
    return count


def _end_batch(appends: Sequence[_Append], slots: asyncio.Semaphore, _: asyncio.Task[None]) -> None:
    """Free the slot of a batch, and fail its commands if its task was cancelled."""
    slots.release()
    _fail(appends, LogUnavailable("the log is closed"))


def _fail(appends: Sequence[_Append], error: LogError) -> None:
    for _, future in appends:
        if not future.done():
            future.set_exception(type(error)(*error.args))
