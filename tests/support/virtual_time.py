"""An event loop with a virtual clock, for tests of timers.

When every task is waiting for a timer, the clock jumps to the next one. A test therefore takes no real time, and
elapsed times are exact however busy the machine is. The clock stands still while a job of `run_in_executor` or
`asyncio.to_thread` is running.

Do not use it with sockets, subprocesses or other threads. The loop cannot know that they are still working, so its
timeouts would expire too early. `on_virtual_time_with_threads` also supports the threads of the blob stores.
"""

from __future__ import annotations

import asyncio
import selectors
from collections.abc import Callable, Coroutine
from concurrent import futures
from functools import wraps
from typing import Any

import pytest

from consensus.system import clock
from node.runtime import threads

START_SECONDS = 1000.0  # The value of the virtual clock when a test starts.


class _JumpingSelector(selectors.DefaultSelector):
    """A selector that advances `now` instead of waiting for a timeout."""

    def __init__(self) -> None:
        super().__init__()
        self.now = START_SECONDS
        self.running_jobs = 0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if timeout is None or (self.running_jobs and timeout > 0):
            return super().select(None)
        events = super().select(0)
        if not events:
            self.now += timeout
        return events


class _VirtualTimeLoop(asyncio.SelectorEventLoop):
    def __init__(self) -> None:
        self._timer = _JumpingSelector()
        super().__init__(self._timer)

    def time(self) -> float:
        return self._timer.now

    def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:  # type: ignore[override]
        job = super().run_in_executor(executor, func, *args)
        self._timer.running_jobs += 1
        job.add_done_callback(self._on_job_done)
        return job

    async def shutdown_default_executor(self, *_: object) -> None:
        """Ignore the timeout, because it would expire at once on the virtual clock."""
        await super().shutdown_default_executor()

    def _on_job_done(self, _: asyncio.Future[Any]) -> None:
        self._timer.running_jobs -= 1


def block_loop(seconds: float) -> None:
    """Let virtual time pass without running the event loop, as if the process got no CPU time."""
    loop = asyncio.get_running_loop()
    assert isinstance(loop, _VirtualTimeLoop)
    loop._timer.now += seconds


def on_virtual_time(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    """Decorate an async test so that the event loop, `clock.monotonic` and `clock.boottime` use virtual time.

    The test gets its own event loop, so it cannot use asynchronous fixtures.
    """

    @wraps(test)
    def run(*args: Any, **kwargs: Any) -> None:
        with asyncio.Runner(loop_factory=_VirtualTimeLoop) as runner, pytest.MonkeyPatch.context() as patch:
            patch.setattr(clock, "monotonic", runner.get_loop().time)
            patch.setattr(clock, "boottime", runner.get_loop().time)
            runner.run(test(*args, **kwargs))

    return run


def on_virtual_time_with_threads(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    """Like `on_virtual_time`, but also stop the clock while the test waits for a job of `node.runtime.threads`.

    The blob stores do their disk I/O in such jobs, so a slow disk cannot make a timeout expire.
    """
    wait_for_result = threads.wait_for_result

    async def wait_with_stopped_clock(future: futures.Future[Any]) -> Any:
        await asyncio.to_thread(futures.wait, [future])
        return await wait_for_result(future)

    @wraps(test)
    async def run(*args: Any, **kwargs: Any) -> None:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(threads, "wait_for_result", wait_with_stopped_clock)
            await test(*args, **kwargs)

    return on_virtual_time(run)
