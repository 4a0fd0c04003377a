"""Entries that become ready at different times are proposed together."""

import asyncio

from consensus.system import clock
from node.runtime.shared_tick import TICK_MS, until_shared_tick
from tests.support.virtual_time import on_virtual_time


@on_virtual_time
async def test_waits_that_start_within_one_tick_end_together(monkeypatch):
    started_at = clock.monotonic()
    monkeypatch.setattr(clock, "wall_ms", lambda: round(1000 * (clock.monotonic() - started_at)))

    async def proposed_at(ready_ms):
        await asyncio.sleep(ready_ms / 1000)
        await until_shared_tick()
        return clock.wall_ms()

    assert await asyncio.gather(*map(proposed_at, [10, 400, 990, 1010])) == [TICK_MS, TICK_MS, TICK_MS, 2 * TICK_MS]
