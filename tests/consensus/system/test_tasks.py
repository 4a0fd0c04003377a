"""Task groups that raise plain errors."""

import asyncio

import pytest

from consensus.system.tasks import run_all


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
