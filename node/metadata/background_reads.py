"""Reads of the node's state in other threads, for queries that are too slow for the event loop."""

from __future__ import annotations

import asyncio
import weakref
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Protocol

from consensus.state.read.view import ReadTxn, StateReader
from consensus.system import clock
from node import pace
from node.runtime import threads

MAX_IDLE_READERS = 2


class LocalReader(Protocol):
    """A callable that runs a query on this member's state, which may lack acknowledged writes.

    A `LinearizableReader` can be passed in its place, but not the other way round.
    """

    def __call__[T](self, function: Callable[[ReadTxn], T], /) -> Awaitable[T]:
        """Run `function` in one read transaction and return its result. Its exceptions propagate."""


class ReaderPool:
    """Readers of the state in `state_dir` that any thread may borrow. Opening one costs as much as 50 small queries."""

    def __init__(self, state_dir: Path) -> None:
        self._state_dir = state_dir
        self._idle: deque[StateReader] = deque()
        weakref.finalize(self, _close_all, self._idle)

    def read_blocking[T](self, query: Callable[[ReadTxn], T]) -> T:
        """Run `query` in one read transaction. This blocks, and the query's exceptions propagate.

        Raises:
            StateRejected, sqlite.Error: the state does not exist yet, or cannot be read.
        """
        try:
            reader = self._idle.popleft()
        except IndexError:
            reader = StateReader(self._state_dir)

        try:
            result = reader.read_blocking(query)
        except BaseException:
            reader.close()  # The connection may be the cause.
            raise

        if len(self._idle) < MAX_IDLE_READERS:
            self._idle.append(reader)
        else:
            reader.close()
        return result

    def close_idle(self) -> None:
        """Close the readers that are not in use. They hold memory, and keep a replaced database on the disk."""
        _close_all(self._idle)


def _close_all(readers: deque[StateReader]) -> None:
    with suppress(IndexError):  # Another thread may take the last reader at any time.
        while True:
            readers.pop().close()


@contextmanager
def background_reader(state_dir: Path) -> Iterator[LocalReader]:
    """Yield a reader that runs its queries on one thread of its own. They raise the errors of `ReaderPool.read`."""
    readers = ReaderPool(state_dir)
    with ThreadPoolExecutor(1, thread_name_prefix="state") as worker:
        try:
            yield lambda query: threads.run(worker, partial(readers.read_blocking, query))
        finally:
            worker.submit(readers.close_idle)  # Queued after any reads that are still running.


async def throttle(started: float) -> None:
    """Sleep in proportion to the work done since `started`, to limit the impact on clients.

    `started` is a value of `clock.monotonic`.
    """
    await asyncio.sleep(pace.BACKGROUND_READ.pause_after(clock.monotonic() - started))
