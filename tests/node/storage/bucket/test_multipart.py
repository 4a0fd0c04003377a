"""The memory budget for the parts that are being sent to a bucket."""

from __future__ import annotations

import asyncio

from node.storage.bucket.multipart import MAX_IN_FLIGHT_BYTES, PartMemoryBudget
from tests.support.content import MIB
from tests.support.virtual_time import on_virtual_time


@on_virtual_time
async def test_budget_counts_bytes_and_admits_an_oversized_part_in_order() -> None:
    budget, in_flight, max_in_flight, finished = PartMemoryBudget(8 * MIB), set[int](), 0, list[int]()
    sizes = [8 * MIB] * 20 + [2 * MAX_IN_FLIGHT_BYTES] + [8 * MIB] * 20

    async def send(number: int) -> None:
        nonlocal max_in_flight
        async with budget.reserve(sizes[number]):
            in_flight.add(number)
            assert in_flight == {20} or 20 not in in_flight
            max_in_flight = max(max_in_flight, len(in_flight))
            await asyncio.sleep(0)
            in_flight.remove(number)
            finished.append(number)

    async with asyncio.timeout(10):
        await asyncio.gather(*map(send, range(len(sizes))))
    assert max_in_flight == MAX_IN_FLIGHT_BYTES // (8 * MIB)
    assert finished.index(20) == 20


@on_virtual_time
async def test_budget_always_fits_two_parts_of_the_configured_size() -> None:
    budget = PartMemoryBudget(128 * MIB)
    async with asyncio.timeout(10), budget.reserve(128 * MIB), budget.reserve(128 * MIB):
        pass
