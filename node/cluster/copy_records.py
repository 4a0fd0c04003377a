"""Records confirmed copies in the log, with the one command `RecordCopies`.

Until then a copy is an ordinary cached one. Pulls find it, and the leader records it if the other copies are lost.
"""

import asyncio
import logging
from collections.abc import Iterable, Sequence
from contextvars import Context

from consensus.errors import LogError
from consensus.model.names import Digest
from consensus.proposer import Proposer
from consensus.state.commands.blobs import BlobCopy, RecordCopies
from consensus.system import clock
from consensus.system.tasks import run_all
from replication.timing import TICK_SECONDS

COPIES_PER_COMMAND = 256
MAX_QUEUED = 100_000  # The leader finds further copies by itself.

log = logging.getLogger(__name__)


async def record_copies(proposer: Proposer, copies: Sequence[BlobCopy]) -> None:
    """Return when the log has the copies. Raises LogError."""
    starts = range(0, len(copies), COPIES_PER_COMMAND)
    commands = [RecordCopies(tuple(copies[start : start + COPIES_PER_COMMAND])) for start in starts]
    await run_all(map(proposer.propose, commands))


class CopyRecorder:
    """Records copies in the background and in batches. The first one after a pause is proposed at once. Close it.

    `unrecorded` has the blobs whose records are on their way.
    """

    def __init__(self, proposer: Proposer) -> None:
        self._proposer = proposer
        self._queued: list[BlobCopy] = []
        self._task: asyncio.Task[None] | None = None
        self.unrecorded: set[Digest] = set()

    def add(self, copies: Iterable[BlobCopy]) -> None:
        """Queue records. A record that the log does not accept is dropped."""
        for copy in copies:
            if len(self._queued) < MAX_QUEUED:
                self._queued.append(copy)
                self.unrecorded.add(copy.digest)
        if self._queued and (self._task is None or self._task.done()):
            self._task = asyncio.create_task(self._record_queued(), name="record copies", context=Context())

    async def aclose(self) -> None:
        """Drop the remaining records."""
        if self._task:
            self._task.cancel()
            await asyncio.wait([self._task])

    async def _record_queued(self) -> None:
        while self._queued:
            copies = self._queued
            self._queued = []
            next_at = clock.monotonic() + TICK_SECONDS
            try:
                await record_copies(self._proposer, copies)
            except LogError as error:
                log.info("copies_not_recorded", extra={"copies": len(copies), "reason": str(error)})
            self.unrecorded.difference_update(copy.digest for copy in copies)
            if len(copies) < COPIES_PER_COMMAND:
                await asyncio.sleep(next_at - clock.monotonic())
