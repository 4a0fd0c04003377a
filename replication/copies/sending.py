"""The queue in which a gateway's small blobs wait to be sent to one member.

Whatever is waiting goes into the next batch, so a backlog makes each copy cheaper. A slow send never becomes a fetch.
"""

import asyncio
from collections.abc import Sequence
from contextlib import aclosing
from contextvars import Context
from typing import NamedTuple

from consensus.system import clock
from consensus.system.tasks import TaskSet
from consensus.system.turns import in_turns
from replication.copies.targets import Target
from replication.peers.directory import DISTANT_SECONDS, PeerError, PeerUnreachable
from replication.peers.link import LinkLimit
from replication.peers.messages import MAX_BATCH_BLOBS, BatchedBlob
from replication.timing import BUSY_SECONDS

MAX_SENT_BYTES = 4 * 1024 * 1024  # In one batch.
MAX_REQUESTS = 4  # From one gateway to one member, at a time.
SLOW_START_BYTES = 384 * 1024  # An idle connection carries this in five round trips, and 1 MiB in seven.


class _Send(NamedTuple):
    blob: BatchedBlob
    is_stored: asyncio.Future[bool]


class SendQueue:
    """Sends blobs to a target, within the limit of its link. Projects take turns. Close it."""

    def __init__(self, target: Target, link: LinkLimit) -> None:
        self._target = target
        self._link = link
        self._waiting: list[_Send] = []
        self._is_waiting_for_link = False
        self._requests = TaskSet()

    @property
    def enough_bytes(self) -> int:
        """The size from which blobs get a request of their own, if one is free."""
        return SLOW_START_BYTES if self._link.idle_seconds >= DISTANT_SECONDS else MAX_SENT_BYTES

    def send(self, blobs: Sequence[BatchedBlob]) -> list[asyncio.Future[bool]]:
        """Queue blobs, and return for each one whether the member has stored it."""
        sends = [_Send(blob, asyncio.get_running_loop().create_future()) for blob in blobs]
        self._waiting += sends
        self._start_requests()
        return [send.is_stored for send in sends]

    async def close(self) -> None:
        """Cancel the sends."""
        self._waiting.clear()
        await self._requests.cancel()

    def _start_requests(self) -> None:
        """Take the next batch, unless the last one still waits for the link. More blobs can join it meanwhile."""
        if self._waiting and len(self._requests) < MAX_REQUESTS and not self._is_waiting_for_link:
            self._is_waiting_for_link = True
            request = self._requests.start(self._send(self._take_batch()), context=Context())
            request.add_done_callback(lambda _: self._start_requests())

    def _take_batch(self) -> list[_Send]:
        room_bytes = min(MAX_SENT_BYTES, self._link.current_bytes())
        waiting = in_turns(self._waiting, lambda send: send.blob.project)
        waiting_bytes = sum(send.blob.size_bytes for send in waiting)
        requests = max(1, min(waiting_bytes // self.enough_bytes, MAX_REQUESTS - len(self._requests)))

        batch: list[_Send] = []
        batch_bytes = 0
        for send in waiting[:MAX_BATCH_BLOBS]:
            has_its_share = requests > 1 and batch_bytes >= waiting_bytes // requests
            batch_bytes += send.blob.size_bytes
            if batch and (has_its_share or batch_bytes > room_bytes):
                break
            batch.append(send)
        self._waiting = waiting[len(batch) :]
        return batch

    async def _send(self, batch: list[_Send]) -> None:
        blobs = [send.blob for send in batch]
        stored: set[str] = set()
        is_answered = False
        try:
            async with self._link.reserve(sum(blob.size_bytes for blob in blobs)):
                self._is_waiting_for_link = False
                self._start_requests()
                patient_until = clock.monotonic() + BUSY_SECONDS
                while not is_answered:  # A busy member that is late gets the batch again.
                    async with aclosing(self._target.send(blobs)) as reports:
                        async for report in reports:
                            stored.update(report.stored)
                            is_answered = report.is_last
                            if not is_answered and clock.monotonic() > patient_until and not self._target.is_busy:
                                raise PeerUnreachable("the member stores nothing")
        except PeerError:  # The waiting blobs go to another member too.
            batch += self._waiting
            self._waiting = []
        finally:
            for send in batch:
                if not send.is_stored.done():
                    send.is_stored.set_result(send.blob.digest in stored)
