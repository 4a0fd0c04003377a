"""The fair queue lends out idle capacity, leaves room for other shares, and serves waiting shares in turns."""

from __future__ import annotations

import asyncio

from consensus.system.fair_queue import FairQueue


def fill(queue: FairQueue, share: str) -> int:
    count = 0
    while queue.try_acquire(share):
        count += 1
    return count


def test_busy_shares_leave_room_for_the_next_one() -> None:
    queue = FairQueue(90)
    assert [fill(queue, share) for share in "abcd"] == [60, 20, 7, 2]
    assert fill(FairQueue(90, share_limit=5), "a") == 5


def test_request_above_the_limit_of_a_share_runs_alone() -> None:
    queue = FairQueue(100, share_limit=10)
    assert queue.try_acquire("a", 50)
    assert not queue.try_acquire("a")
    assert queue.try_acquire("b")


async def test_waiting_shares_take_turns() -> None:
    queue = FairQueue(1)
    served = []

    async def request(name: str) -> None:
        async with queue.turn(name[0]):
            served.append(name)
            await asyncio.sleep(0)

    await asyncio.gather(*map(request, ["a1", "a2", "a3", "a4", "b1", "b2"]))
    assert served == ["a1", "a2", "b1", "a3", "b2", "a4"]
    assert queue.used == 0


async def test_request_that_gives_up_holds_nothing() -> None:
    queue = FairQueue(1)
    assert await queue.acquire("a")
    assert not await queue.acquire("b", seconds=0)

    admitted, waiting, last = (asyncio.create_task(queue.acquire(share)) for share in "bcd")
    await asyncio.sleep(0)
    queue.release("a")
    admitted.cancel()
    waiting.cancel()
    assert await last
    assert queue.used == 1
