"""Coalescing of concurrent calls. Each caller gets the result of a call that started after it joined.

A linearizable read needs this property of its ReadIndex request to the leader. The request must start after the read
did, and one request can serve every read that started before it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable


async def result_of[T](task: asyncio.Future[T]) -> T:
    """Wait for a task that keeps running if the caller is cancelled. The task's owner must handle its exception.

    `asyncio.shield` logs an error if the task fails after a caller was cancelled.
    """
    await asyncio.wait([task])
    return task.result()


class Coalescer[T]:
    """A wrapper that lets concurrent callers share calls to `run`.

    At most `max_concurrent` calls run at a time and at most one more is queued, however many callers there are. An
    instance belongs to one event loop.
    """

    def __init__(self, run: Callable[[], Awaitable[T]], *, max_concurrent: int = 1) -> None:
        self._run = run
        self._semaphore = asyncio.Semaphore(max_concurrent)
        self._next_call: asyncio.Task[T] | None = None
        self._tasks: set[asyncio.Task[T]] = set()

    async def join(self) -> T:
        """Wait for the next call to `run` and return its result.

        Any exception from `run` propagates. Cancelling one caller does not affect the others.
        """
        if self._next_call is None:
            self._next_call = asyncio.create_task(self._run_next_call(), name="coalesced-call")
            self._tasks.add(self._next_call)
            self._next_call.add_done_callback(self._on_call_done)
        return await result_of(self._next_call)

    async def close(self) -> None:
        """Cancel all running and queued calls, and with them the callers that are waiting."""
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)

    async def _run_next_call(self) -> T:
        async with self._semaphore:
            self._next_call = None  # Callers that join from now on need the next call.
            return await self._run()

    def _on_call_done(self, task: asyncio.Task[T]) -> None:
        self._tasks.discard(task)
        if self._next_call is task:  # The task was cancelled before its call started.
            self._next_call = None
        if not task.cancelled():
            task.exception()  # Mark the exception as retrieved, in case every caller was cancelled.
