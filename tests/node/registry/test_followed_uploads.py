"""How long an upload waits for the stores that follow it."""

from __future__ import annotations

import pytest

from node.registry.durability import followers
from node.registry.durability.followers import BUFFERED_BYTES, MAX_PAUSE_SECONDS, FollowedUpload, _Backlog
from tests.support.content import MIB


class SlowLink:
    """A backlog on a simulated clock. During a pause, the copies in `moving` receive one byte each second."""

    def __init__(self, monkeypatch):
        self.now = 0.0
        self.moving = []
        self.backlog = _Backlog()
        monkeypatch.setattr(followers.clock, "monotonic", lambda: self.now)
        monkeypatch.setattr(self.backlog._changed, "wait", self._pass_one_second)

    async def _pass_one_second(self):
        self.now += 1
        for upload in self.moving:
            upload.report("us", upload.received_bytes["us"] + 1)

    def start(self, name):
        upload = self.backlog.uploads[name] = FollowedUpload(self.backlog)
        upload.received_bytes["us"] = 0
        return upload

    async def pause_at(self, upload, size_bytes):
        started_at = self.now
        await upload.on_growing(size_bytes)
        return self.now - started_at


@pytest.fixture
def link(monkeypatch):
    return SlowLink(monkeypatch)


async def test_bytes_that_the_sockets_can_buffer_wait_for_a_limited_time_in_total(link):
    upload = link.start("layer")
    link.moving.append(upload)
    pauses = [await link.pause_at(upload, size_bytes) for size_bytes in range(3 * MIB, BUFFERED_BYTES, MIB)]
    assert sum(pauses) == MAX_PAUSE_SECONDS
    assert await link.pause_at(upload, 2 * BUFFERED_BYTES) == MAX_PAUSE_SECONDS


async def test_cancelled_upload_stops_counting_and_the_next_one_is_still_paced(link):
    cancelled = link.start("cancelled")
    assert await link.pause_at(cancelled, 3 * MIB) == followers.STALL_SECONDS

    upload = link.start("next")
    link.moving.append(upload)
    assert await link.pause_at(upload, MIB) == 0
    assert await link.pause_at(upload, 3 * MIB) == MAX_PAUSE_SECONDS
