"""Runs blocking jobs in threads so that cancelling the caller neither interrupts a job nor leaks its result."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from contextlib import suppress


async def wait_for_result[T](future: Future[T]) -> T:
    """Wait for `future` and return its result. If the caller is cancelled, the job still runs to completion."""
    loop = asyncio.get_running_loop()
    done = loop.create_future()

    def wake() -> None:
        if not done.cancelled():
            done.set_result(None)

    def notify(_: Future[T]) -> None:
        with suppress(RuntimeError):  # If the loop is closed, there is no waiter left to wake.
            loop.call_soon_threadsafe(wake)

    future.add_done_callback(notify)
    await done
    if future.cancelled():
        raise asyncio.CancelledError
    return future.result()


async def run[T](executor: Executor, job: Callable[[], T]) -> T:
    """Run `job` on `executor` and return its result. Its exceptions propagate."""
    return await wait_for_result(executor.submit(job))


async def acquire[T](executor: Executor, job: Callable[[], T], release: Callable[[T], None]) -> T:
    """Run a job that acquires a resource, and call `release` on the result if the caller was cancelled."""
    future = executor.submit(job)
    try:
        return await wait_for_result(future)
    except asyncio.CancelledError:
        future.add_done_callback(lambda done: None if done.exception() else release(done.result()))
        raise


async def acquire_in_new_thread[T](job: Callable[[], T], release: Callable[[T], None]) -> T:
    """Like `acquire`, for a caller that has no executor. `asyncio.to_thread` would leak the resource if cancelled."""
    executor = ThreadPoolExecutor(1, thread_name_prefix="acquire")
    try:
        return await acquire(executor, job, release)
    finally:
        executor.shutdown(wait=False)
