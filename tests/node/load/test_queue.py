"""A gateway that stops reporting gets no turns, and keeps its places."""

import asyncio

from node.load.messages import Arrived, PlaceKey, Report
from node.load.queue import SILENT_SECONDS, UploadQueue
from tests.support.virtual_time import on_virtual_time


def arrival(number, client):
    return Arrived(number, PlaceKey("a", "a/app", client), number, frozenset())


def report(*events, uploads=0, turns_received=0):
    return Report(list(events), uploads, turns_received, 0.5, frozenset())


@on_virtual_time
async def test_a_late_gateway_is_not_flooded_with_turns():
    queue = UploadQueue()
    late_turns, other_turns = [], []
    late = queue.subscribe(lambda update: late_turns.extend(update.turns))
    other = queue.subscribe(lambda update: other_turns.extend(update.turns))
    queue.receive(late, report(*(arrival(number, f"late {number}") for number in range(100)), uploads=100))

    await asyncio.sleep(SILENT_SECONDS)
    queue.receive(other, report(arrival(0, "other")))
    for _ in range(50):
        await asyncio.sleep(0.1)
        queue.receive(other, report(turns_received=1))
    assert (late_turns, other_turns) == ([], [0])

    limit = queue.limit.value
    queue.receive(late, report())
    assert late_turns == list(range(limit))
