"""Runs the background tasks that the replicator cannot work without."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import asynccontextmanager

log = logging.getLogger(__name__)


@asynccontextmanager
async def background(work: Coroutine[None, None, None], on_failure: Callable[[], None]) -> AsyncIterator[None]:
    """Run `work` as a background task for the duration of the block.

    If the task raises, the exception is logged and `on_failure` is called while it is being handled, so that the
    process exits and is restarted. Otherwise the process would keep running without the task, and the failure would go
    unnoticed.
    """
    task = asyncio.create_task(_run_and_report(work, on_failure))
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait([task])


async def _run_and_report(work: Coroutine[None, None, None], on_failure: Callable[[], None]) -> None:
    try:
        await work
    except Exception as error:
        log.critical("replicator_failed", extra={"reason": repr(error)}, exc_info=error)
        on_failure()


async def unless_stopped(work: Awaitable[object], stopping: asyncio.Event) -> bool:
    """Await `work` and return True, or cancel it and return False if `stopping` is set first. Its errors propagate."""
    working = asyncio.ensure_future(work)
    stopped = asyncio.create_task(stopping.wait())
    try:
        await asyncio.wait([working, stopped], return_when=asyncio.FIRST_COMPLETED)
    finally:
        working.cancel()
        stopped.cancel()
        await asyncio.wait([working, stopped])

    if working.cancelled():
        return False
    working.result()
    return True
