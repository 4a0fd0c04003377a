"""A background job ends when its caller is cancelled, and only then."""

import asyncio

import pytest

from node.metadata import jobs


@pytest.fixture(autouse=True)
def immediate_restarts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(jobs, "MIN_RESTART_SECONDS", 0.0)


async def test_a_cancelled_job_whose_cleanup_fails_is_not_restarted() -> None:
    started = asyncio.Event()

    async def job() -> None:
        if started.is_set():
            return
        started.set()
        try:
            await asyncio.Future()
        finally:
            raise OSError("cannot remove the scratch directory")

    running = asyncio.create_task(jobs.run_with_restarts("test", job))
    await started.wait()
    running.cancel()
    await asyncio.wait([running])
    assert running.cancelled()


async def test_a_job_that_awaits_a_cancelled_future_is_restarted(caplog: pytest.LogCaptureFixture) -> None:
    futures = [asyncio.Future[None]()]
    futures[0].cancel()

    async def job() -> None:
        if futures:
            await futures.pop()

    await jobs.run_with_restarts("test", job)
    assert caplog.text.count("controller_failed") == 1
