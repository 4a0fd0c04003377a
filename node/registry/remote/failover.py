"""Failover of a pull to a pass-through, when this node's store or replicator fails or stalls.

A slow attempt is hedged and not abandoned, because this node may have the only copy of the blob. Both sources deliver
verified bytes, so a response can continue from another node at any offset.
"""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

from consensus.system.timeouts import wait_in_steps
from replication.fetch.passthrough import Passthrough
from replication.fetch.sources import ReplicatorUnavailable, TransferAborted, TransferError
from replication.stores import BlobReader, StoreFailed, StoreFull, StoreUnavailable
from replication.timing import BUSY_SECONDS

HEDGE_SECONDS = 3.0  # How long a pull waits for this node's store before it also asks another node.
# The errors of this node that do not affect other nodes. A residency rule's BlobDenied must never be among them.
LOCAL_FAILURES = (StoreFailed, StoreFull, ReplicatorUnavailable, TransferAborted)
_PEER_FAILURES = (TransferError, StoreFull, StoreUnavailable)

type Attempt[T] = Callable[[], Coroutine[Any, Any, T]]


class SharedWait:
    """One call of `until` for all the tasks that wait for the same condition. It runs only while one of them waits."""

    def __init__(self, until: Attempt[None]) -> None:
        self._until = until
        self._task: asyncio.Task[None] | None = None
        self._waiters: set[asyncio.Event] = set()

    async def wait(self) -> None:
        """Return when the shared call does."""
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._run())
        waiter = asyncio.Event()
        self._waiters.add(waiter)
        try:
            await waiter.wait()
        finally:
            self._waiters.remove(waiter)
            if not self._waiters:
                self._task.cancel()
                self._task = None

    async def _run(self) -> None:
        await self._until()
        for waiter in self._waiters:
            waiter.set()


@dataclass(frozen=True, slots=True)
class LocalSource:
    """The state of this node's store or replicator, as the source of a pull.

    Attributes:
        has_failed: Returns whether the source is known not to work.
        until_stalled: Returns once an operation that has just started on the source should be hedged.
    """

    has_failed: Callable[[], bool]
    until_stalled: Callable[[], Coroutine[Any, Any, None]]

    async def run[T](self, local: Attempt[T], remote: Attempt[T], discard: Callable[[T], None] = lambda _: None) -> T:
        """Return the result of `local`, or that of `remote` if `local` fails or stalls.

        If the source is known to have failed, `remote` goes first. If both attempts succeed, `discard` gets the unused
        result. If both fail, the error of `local` is raised.
        """
        tasks: list[asyncio.Task[T]] = []
        winner = None
        try:
            winner = await self._race(local, remote, tasks)
            return winner.result()
        finally:
            for task in tasks:
                if task is not winner:
                    task.cancel()
                    task.add_done_callback(partial(_discard_result, discard))

    async def _race[T](self, local: Attempt[T], remote: Attempt[T], tasks: list[asyncio.Task[T]]) -> asyncio.Task[T]:
        """Return the finished attempt that decides the outcome. Every attempt that is started is added to `tasks`."""

        def start(attempt: Attempt[T]) -> asyncio.Task[T]:
            tasks.append(asyncio.create_task(attempt()))
            return tasks[-1]

        local_task = None
        if not self.has_failed():
            local_task = start(local)
            await self._until_done_or_stalled(local_task)
            if _is_decisive(local_task, LOCAL_FAILURES):
                return local_task

        remote_task = start(remote)
        while not remote_task.done():
            await asyncio.wait([task for task in tasks if not task.done()], return_when=asyncio.FIRST_COMPLETED)
            if local_task and _is_decisive(local_task, LOCAL_FAILURES):
                return local_task
        if _is_decisive(remote_task, _PEER_FAILURES):
            return remote_task

        local_task = local_task or start(local)
        while not local_task.done():
            await wait_in_steps(local_task, BUSY_SECONDS)
            if not local_task.done() and self.has_failed():
                raise StoreUnavailable(f"this node does not deliver the blob: {remote_task.exception()}")
        return local_task

    async def _until_done_or_stalled[T](self, task: asyncio.Task[T]) -> None:
        await asyncio.sleep(0)  # A result that comes from a cache needs no timer.
        if task.done():
            return
        stalled = asyncio.create_task(self.until_stalled())
        try:
            await asyncio.wait([task, stalled], return_when=asyncio.FIRST_COMPLETED)
        finally:
            stalled.cancel()


def _is_decisive(task: asyncio.Task[Any], failures: tuple[type[Exception], ...]) -> bool:
    """Return whether an attempt has ended with a result, or with an error that another attempt must not override."""
    return task.done() and not isinstance(task.exception(), failures)


def _discard_result[T](discard: Callable[[T], None], task: asyncio.Task[T]) -> None:
    if not task.cancelled() and task.exception() is None:
        discard(task.result())


class FailoverReader(BlobReader):
    """A reader that continues with a pass-through if `current`, which reads from `source`, fails or stalls.

    `pass_through` opens a range `[start, stop)` on another node. Reads must be sequential once `current` is remote.
    """

    size_bytes = 0
    is_remote = False
    max_gap_bytes = 0

    def __init__(
        self,
        current: BlobReader,
        source: LocalSource,
        pass_through: Callable[[int, int], Coroutine[Any, Any, BlobReader]],
        stop: int,
    ) -> None:
        self._use(current)
        self._stop = stop
        self._source = source
        self._pass_through = pass_through

    def expect(self, stop: int, *, may_end_early: bool = False) -> None:
        """Pass the announcement on. A pass-through would end at that offset too."""
        self._stop = stop
        self.current.expect(stop, may_end_early=may_end_early)

    async def find_cached(self, offset: int, length: int) -> tuple[int, int] | None:
        """Return the result of the current reader."""
        return await self.current.find_cached(offset, length)

    async def read(self, offset: int, length: int) -> bytes:
        """Read up to `length` bytes at `offset`. Raises TransferError or StoreError if no node can deliver them."""
        with suppress(StoreFailed):
            cached = self.current.read_cached(offset, length)
            if len(cached) == length or (cached and self.is_remote):
                return cached

        if not isinstance(self.current, Passthrough):
            local: Attempt[bytes | BlobReader] = partial(self.current.read, offset, length)
            result = await self._source.run(local, partial(self._pass_through, offset, self._stop), _close)
            if isinstance(result, bytes):
                return result
            self.current.close()
            self._use(result)
        return await self.current.read(offset, length)

    def close(self) -> None:
        """Close the reader. Idempotent."""
        self.current.close()

    def _use(self, reader: BlobReader) -> None:
        self.current = reader
        self.size_bytes = reader.size_bytes
        self.is_remote = reader.is_remote
        self.max_gap_bytes = reader.max_gap_bytes


def _close(result: bytes | BlobReader) -> None:
    if not isinstance(result, bytes):
        result.close()
