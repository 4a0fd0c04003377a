"""The order in which blobs get their slots, and the turns of the shares."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

from replication.fetch.queue import MAX_DELAY_SECONDS, BlobQueue, Place
from tests.support.content import MIB
from tests.support.virtual_time import on_virtual_time

SMALL = 1000
LARGE = 1024 * MIB


class NamedQueue:
    """A queue whose blobs are named SHARE/NAME. `admitted` lists those that have got a slot, in order."""

    def __init__(self, capacity: int) -> None:
        self.queue = BlobQueue(capacity)
        self.admitted: list[str] = []
        self.places: dict[str, Place] = {}

    def join(self, name: str, size_bytes: int = SMALL) -> None:
        share = name.partition("/")[0]
        self.places[name] = self.queue.join(share, size_bytes, partial(self.admitted.append, name))

    def leave(self, name: str) -> None:
        self.queue.leave(self.places.pop(name))

    def finish_all(self) -> list[str]:
        for name in self.admitted:  # The list grows during the loop.
            if name in self.places:
                self.leave(name)
        return self.admitted


@on_virtual_time
async def test_smaller_blobs_go_first_and_equal_ones_keep_their_order() -> None:
    blobs = NamedQueue(1)
    for name, size_bytes in {"running": 1, "huge": LARGE, "first": 5 * MIB, "second": 5 * MIB, "config": 2}.items():
        blobs.join(f"a/{name}", size_bytes)
    assert blobs.finish_all() == ["a/running", "a/config", "a/first", "a/second", "a/huge"]


@on_virtual_time
async def test_an_endless_supply_of_small_blobs_does_not_starve_a_large_one() -> None:
    blobs = NamedQueue(1)
    blobs.join("a/running")
    blobs.join("a/large", LARGE)
    for second in range(100):
        blobs.join(f"a/{second}")
        blobs.leave(blobs.admitted[-1])
        await asyncio.sleep(1)
    assert blobs.admitted.index("a/large") == MAX_DELAY_SECONDS + 1


@on_virtual_time
async def test_shares_take_turns() -> None:
    blobs = NamedQueue(1)
    for name in ("a/0", "a/1", "a/2", "a/3", "b/1", "b/2", "c/1"):
        blobs.join(name, LARGE if name.startswith("c") else SMALL)
    assert blobs.finish_all() == ["a/0", "a/1", "b/1", "c/1", "a/2", "b/2", "a/3"]


@on_virtual_time
async def test_large_blobs_leave_slots_for_small_ones_and_for_other_shares() -> None:
    blobs = NamedQueue(12)
    for number in range(20):
        blobs.join(f"a/large{number}", LARGE)
    assert len(blobs.admitted) == 6

    await asyncio.sleep(2 * MAX_DELAY_SECONDS)
    for name in ("a/1", "a/2", "a/3"):
        blobs.join(name)
    blobs.join("b/large", LARGE)
    assert blobs.admitted[6:] == ["a/1", "a/2", "b/large"]
    assert (blobs.queue.waiting("a"), blobs.queue.total_waiting) == (15, 15)


@on_virtual_time
async def test_a_cancelled_wait_leaves_the_queue_and_only_real_waits_are_reported() -> None:
    waits = []

    @contextmanager
    def while_waiting() -> Iterator[None]:
        waits.append("started")
        try:
            yield
        finally:
            waits.append("ended")

    queue = BlobQueue(1)
    running = await queue.acquire("a", SMALL, while_waiting)
    assert not waits

    early, late, patient = (asyncio.create_task(queue.acquire("a", SMALL, while_waiting)) for _ in range(3))
    await asyncio.sleep(1)
    early.cancel()
    await asyncio.sleep(1)
    queue.leave(running)
    late.cancel()  # It has just got the slot.

    queue.leave(await patient)
    assert waits == 3 * ["started"] + 3 * ["ended"]
    assert queue.has_room("a", LARGE)
