"""Timeouts that leave out the delays of their own process, and the hold of a request."""

import asyncio

import pytest

from consensus.system import clock
from consensus.system.hold import HOLD_SECONDS, is_held_request, remaining_hold, restart_hold, start_hold
from consensus.system.timeouts import timeout_in_steps
from tests.support.virtual_time import block_loop, on_virtual_time


@on_virtual_time
async def test_timeout_expires_on_time_in_a_calm_process():
    started_at = clock.monotonic()
    with pytest.raises(TimeoutError):
        async with timeout_in_steps(3):
            await asyncio.Event().wait()
    assert clock.monotonic() - started_at == pytest.approx(3)


@on_virtual_time
async def test_answer_is_still_received_after_the_loop_was_blocked():
    async with timeout_in_steps(3):
        for _ in range(5):
            block_loop(60)
            await asyncio.sleep(0.01)
        assert clock.monotonic() > 300


@on_virtual_time
async def test_hold_covers_all_waits_of_a_request_and_not_the_tasks_that_outlive_it():
    async def background():
        await asyncio.sleep(100)
        return is_held_request(), remaining_hold()

    hold = start_hold()
    task = asyncio.create_task(background())
    await asyncio.sleep(15)
    assert remaining_hold() == HOLD_SECONDS - 15
    restart_hold()
    assert remaining_hold() == HOLD_SECONDS
    await asyncio.sleep(30)
    assert remaining_hold() == 0

    hold.end()
    assert await task == (False, HOLD_SECONDS)
