"""Repeated reads of the node's state on a dedicated thread, for background jobs that scan all of it."""

from __future__ import annotations

import asyncio
import logging
import sqlite3
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Protocol, TypeVar

from consensus.db import files
from consensus.errors import ConsensusError
from consensus.state.view import ReadTxn, StateReader
from consensus.system import clock
from node.runtime import threads
from replication.stores import StoreError

POLL_SECONDS = 1.0  # Poll interval while the metadata server creates the state on the node's first start.
RETRY_SECONDS = 5.0
LOG_REPEAT_SECONDS = 60.0  # A repeated error is logged again if the work ran for this long before it failed.
SLEEP_RATIO = 0.25  # A scan sleeps this many times as long as it works.

T = TypeVar("T")
log = logging.getLogger(__name__)


class BackgroundReader(Protocol):
    """A callable that runs a query against the state."""

    def __call__(self, function: Callable[[ReadTxn], T], /) -> Awaitable[T]:
        """Run `function` in one read transaction and return its result. Its exceptions propagate."""


async def throttle(started: float) -> None:
    """Sleep in proportion to the work done since `started`, to limit the impact on clients.

    `started` is a value of `clock.monotonic`.
    """
    await asyncio.sleep(SLEEP_RATIO * (clock.monotonic() - started))


async def run_with_reader(state_dir: Path, work: Callable[[BackgroundReader], Awaitable[None]], purpose: str) -> None:
    """Run `work` with a reader for the state directory until cancelled, restarting it after failures.

    `work` is expected to run forever. If it fails with a consensus, storage or I/O error, the error is logged together
    with `purpose`, and `work` starts again with a new reader.
    """
    last_reason = ""
    while True:
        started_at = clock.monotonic()
        try:
            async with _open_reader(state_dir) as read:
                await work(read)
        except (ConsensusError, StoreError, sqlite3.Error, OSError) as error:
            if str(error) != last_reason or clock.monotonic() - started_at > LOG_REPEAT_SECONDS:
                last_reason = str(error)
                log.warning("state_scan_failed", extra={"purpose": purpose, "reason": last_reason})
        await asyncio.sleep(RETRY_SECONDS)


@asynccontextmanager
async def _open_reader(state_dir: Path) -> AsyncIterator[BackgroundReader]:
    # The metadata server sends no notification when it has created the state, so poll for it.
    while files.current(state_dir) is None:  # noqa: ASYNC110
        await asyncio.sleep(POLL_SECONDS)
    with ThreadPoolExecutor(1, thread_name_prefix="state") as worker:
        reader = await threads.acquire(worker, partial(StateReader, state_dir), StateReader.close)
        try:
            yield lambda function: threads.run(worker, partial(reader.read, function))
        finally:
            worker.submit(reader.close)  # Queued after any reads that are still running.
