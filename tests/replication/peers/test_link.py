"""The limit of a link uses its capacity without building up a queue, on virtual time."""

import asyncio
from contextlib import AsyncExitStack, suppress

import pytest

from consensus.system import clock
from replication.peers.link import BACKLOG_REQUESTS, FIRST_BYTES, LinkLimit
from tests.support.virtual_time import on_virtual_time


class Bottleneck:
    """A link with a queue of unlimited length. Each response then takes `busy_seconds` to be processed."""

    def __init__(self, mbit, round_trip, busy_seconds=0.0):
        self.mbit = mbit
        self.round_trip = round_trip
        self.busy_seconds = busy_seconds
        self._free_at = 0.0

    async def run(self, *limits, seconds=10, requests=48):
        """Keep requests waiting for each limit. Return the utilization and the longest queue of the second half."""
        measured_from = clock.monotonic() + seconds / 2
        sent_bytes, max_delay = 0, 0.0

        async def keep_requesting(limit):
            nonlocal sent_bytes, max_delay
            while True:
                count = min(limit.request_bytes(requests), 4 * 1024 * 1024)
                async with limit.reserve(count):
                    delay = max(0.0, self._free_at - clock.monotonic() - self.round_trip)
                    self._free_at = clock.monotonic() + self.round_trip + delay + count / (self.mbit * 125_000)
                    await asyncio.sleep(self.round_trip + delay)
                    limit.record_round_trip(self.round_trip + delay, self.round_trip)
                    await asyncio.sleep(count / (self.mbit * 125_000) + self.busy_seconds)
                if clock.monotonic() > measured_from:
                    sent_bytes += count
                    max_delay = max(max_delay, delay)

        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await asyncio.gather(*(keep_requesting(limit) for limit in limits for _ in range(requests)))
        return sent_bytes / (seconds / 2) / (self.mbit * 125_000), max_delay


@pytest.mark.parametrize("processes", [1, 3])
@pytest.mark.parametrize(("mbit", "round_trip"), [(10, 0.15), (10, 0.02), (200, 0.08), (200, 0.22), (1000, 0.08)])
@on_virtual_time
async def test_link_is_filled_with_a_bounded_queue(mbit, round_trip, processes):
    utilization, max_delay = await Bottleneck(mbit, round_trip).run(*(LinkLimit() for _ in range(processes)))
    assert utilization > 0.85
    assert max_delay < (0.3 if processes == 1 else 0.6)  # An election starts after 1.5 s.


@pytest.mark.parametrize("round_trip", [0.08, 0.22])
@on_virtual_time
async def test_link_is_filled_within_twelve_round_trips(round_trip):
    utilization, _ = await Bottleneck(200, round_trip).run(LinkLimit(), seconds=12 * round_trip)
    assert utilization > 0.85


@on_virtual_time
async def test_limit_falls_and_rises_with_the_capacity():
    link, limit = Bottleneck(200, 0.08), LinkLimit()
    await link.run(limit)
    link.mbit = 30
    await link.run(limit)  # The requests that were already waiting keep their size.
    assert (await link.run(limit))[1] < 0.25
    link.mbit = 200
    assert (await link.run(limit))[0] > 0.9


@on_virtual_time
async def test_busy_process_does_not_lower_the_limit():
    utilization, _ = await Bottleneck(200, 0.08, busy_seconds=0.3).run(LinkLimit())
    assert utilization > 0.9


@on_virtual_time
async def test_requests_stop_waiting_when_the_member_is_silent():
    limit = LinkLimit()

    async def request():
        async with limit.reserve(FIRST_BYTES):
            await asyncio.sleep(5)
            raise TimeoutError

    started_at = clock.monotonic()
    await asyncio.gather(*(request() for _ in range(10)), return_exceptions=True)
    assert clock.monotonic() - started_at < 11


@on_virtual_time
async def test_waiting_clients_go_ahead_of_background_work():
    limit, started = LinkLimit(), []

    async def request(priority):
        async with limit.reserve(FIRST_BYTES // 4, lambda: priority):
            started.append(priority)
            await asyncio.sleep(1)

    await asyncio.gather(*map(request, [2] * 12 + [0] * 6))
    assert started[4:8] == [0] * 4
    assert started[-5:] == [2] * 5


@on_virtual_time
async def test_cancelled_requests_leave_the_link_empty():
    limit = LinkLimit()

    async def request():
        async with limit.reserve(FIRST_BYTES):
            await asyncio.Event().wait()

    tasks = [asyncio.create_task(request()) for _ in range(3)]
    await asyncio.sleep(0)
    for task in (tasks[2], tasks[0], tasks[1]):
        task.cancel()
    await asyncio.wait(tasks)
    assert (limit.is_congested, limit.request_bytes(1)) == (False, FIRST_BYTES)


async def test_congested_link_gets_few_large_requests_however_many_transfers_share_it():
    limit = LinkLimit()
    async with AsyncExitStack() as requests:
        for _ in range(15):
            await requests.enter_async_context(limit.reserve(1000))
        assert limit.request_bytes(1) == FIRST_BYTES // 16
        for _ in range(4):
            limit.record_round_trip(1, 0.1)
        assert limit.request_bytes(1) == FIRST_BYTES // BACKLOG_REQUESTS
