"""The order of the writes that uploads make while memory is low."""

import asyncio

from node.storage.write_slots import WriteSlots


async def test_oldest_upload_is_served_first_and_a_cancelled_one_loses_no_slot():
    slots = WriteSlots(1)
    served = []

    async def write(started_at):
        async with slots.slot(started_at):
            served.append(started_at)

    async with slots.slot(9):
        tasks = {started_at: asyncio.create_task(write(started_at)) for started_at in (5, 1, 4, 2, 3)}
        await asyncio.sleep(0)
        tasks[2].cancel()
    tasks[1].cancel()  # It has just been given the slot.
    await asyncio.wait(tasks.values())
    await write(6)
    assert served == [3, 4, 5, 6]
