"""A replicator that is late, or whose callers are, does not count as hung."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from consensus.system import clock
from node.replicator.silence import SilenceTimer
from tests.support.virtual_time import on_virtual_time

LIMIT_SECONDS = 3.5


class Process:
    """A process that answers each ping after `delay_seconds`."""

    def __init__(self, delay_seconds: float) -> None:
        self.pings = 0
        self.timer = SilenceTimer(self._ping)
        self._delay_seconds = delay_seconds

    async def seconds_until_suspected(self) -> float:
        """Return the time after which a call gives up, or 60 if it does not."""
        started_at = clock.monotonic()
        with suppress(TimeoutError):
            async with self.timer.limit(LIMIT_SECONDS):
                await asyncio.sleep(60)
        return clock.monotonic() - started_at

    async def _ping(self) -> None:
        self.pings += 1
        await asyncio.sleep(self._delay_seconds)
        self.timer.record_response()


@on_virtual_time
async def test_a_hung_process_is_suspected() -> None:
    assert await Process(1000).seconds_until_suspected() == 4


@on_virtual_time
async def test_many_calls_share_their_pings_and_tolerate_a_slower_process() -> None:
    process = Process(7.5)
    seconds = await asyncio.gather(*(process.seconds_until_suspected() for _ in range(200)))
    assert set(seconds) == {60}
    assert process.pings <= 8
