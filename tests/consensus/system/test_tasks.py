"""Task groups that raise plain errors."""

import asyncio

import pytest

from consensus.system.tasks import cancellation_requests, run_all


async def test_results_keep_their_order() -> None:
    assert await run_all([asyncio.sleep(0.01, "slow"), asyncio.sleep(0, "fast")]) == ["slow", "fast"]


async def test_nested_error_cancels_the_others_and_keeps_its_cause() -> None:
    cause = OSError()

    async def fail() -> None:
        async with asyncio.TaskGroup():
            raise KeyError from cause

    with pytest.raises(KeyError) as raised:
        await run_all([asyncio.sleep(3600), fail()])
    assert raised.value.__cause__ is cause


async def test_cancellation_passes_through() -> None:
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(run_all([asyncio.sleep(3600)]), 0.01)


async def test_timeouts_still_work_after_a_task_has_failed() -> None:
    async def fail() -> None:
        raise KeyError

    with pytest.raises(KeyError):
        await run_all([fail()])
    assert cancellation_requests() == 0

    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0):
            await asyncio.Future()


async def test_cancellation_is_not_lost_if_a_task_fails_at_the_same_time() -> None:
    async def fail() -> None:
        caller.cancel()
        raise KeyError

    caller = asyncio.create_task(run_all([fail()]))
    await asyncio.wait([caller])
    assert caller.cancelled()
