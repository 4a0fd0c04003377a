"""How long an upload waits for the stores that follow it."""

import asyncio

import pytest

from consensus.system import clock
from consensus.system.tasks import in_background
from replication.copies.uploads import BUFFERED_BYTES, MAX_PAUSE_SECONDS, CopiedUpload, RepositoryUploads
from replication.timing import BUSY_SECONDS
from tests.support.content import MIB
from tests.support.virtual_time import on_virtual_time


def start(repository, name):
    upload = repository.uploads[name] = CopiedUpload(repository, name, lambda _: None)
    upload.report("us", 0)
    return upload


async def trickle(upload):
    while True:
        await asyncio.sleep(1)
        upload.report("us", upload.received_bytes["us"] + 1)


async def pause_at(upload, size_bytes):
    started_at = clock.monotonic()
    await upload.on_growing(size_bytes)
    return pytest.approx(clock.monotonic() - started_at)


@on_virtual_time
async def test_bytes_that_the_sockets_can_buffer_wait_for_a_limited_time_in_total():
    upload = start(RepositoryUploads("team/app"), "layer")
    async with in_background(trickle(upload)):
        pauses = [await pause_at(upload, size_bytes) for size_bytes in range(3 * MIB, BUFFERED_BYTES, MIB)]
        assert pauses == [MAX_PAUSE_SECONDS] + [0] * (len(pauses) - 1)
        assert await pause_at(upload, 2 * BUFFERED_BYTES) == MAX_PAUSE_SECONDS


@on_virtual_time
async def test_cancelled_upload_stops_counting_and_the_next_one_still_waits():
    repository = RepositoryUploads("team/app")
    assert await pause_at(start(repository, "cancelled"), 3 * MIB) == BUSY_SECONDS

    upload = start(repository, "next")
    async with in_background(trickle(upload)):
        assert await pause_at(upload, MIB) == 0
        assert await pause_at(upload, 3 * MIB) == MAX_PAUSE_SECONDS
