"""A background job ends when its caller is cancelled, and only then. One that keeps failing is reported."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from consensus.errors import LogUnavailable
from node.health.checks import PASSED
from node.metadata import jobs
from tests.support.virtual_time import on_virtual_time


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


@pytest.mark.parametrize(
    ("errors", "cause"),
    [
        ([OSError("refused")], ""),
        ([LogUnavailable("no quorum")] * 2, ""),
        ([OSError("refused")] * 2, "the job export does not work: refused"),
    ],
)
@on_virtual_time
async def test_a_job_that_fails_again_is_reported_until_it_has_worked_for_a_while(
    monkeypatch: pytest.MonkeyPatch, errors: list[Exception], cause: str
) -> None:
    monkeypatch.setattr(jobs, "_problems", {})
    await jobs.run_with_restarts("export", AsyncMock(side_effect=[*errors, None]))
    assert jobs.jobs_outcome().cause == cause

    await asyncio.sleep(jobs.MAX_RESTART_SECONDS + 1)
    assert jobs.jobs_outcome() == PASSED
