"""The health check `store`, which reads the store's marker, and writes a small object and reads it back.

At most one read and one write are in progress, however long the store hangs. A write may outlast the probe that started
it, because a busy disk can need several seconds for a sync. A delay of the event loop does not count against either.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from consensus.system.timeouts import wait_in_steps
from node.health.checks import PASSED, Outcome
from node.runtime.faults import STORE_OUTAGE
from node.storage.base import NodeStore
from replication.stores import StoreError, StoreFull

READ_SECONDS = 3.0  # A store that needs longer for a small read has failed.
WRITE_SECONDS = 8.0
MARGIN_SECONDS = 0.25  # The time in which a bucket reports its own timeout, with the error of the last attempt.
WRITE_WAIT_SECONDS = 0.5  # How long a probe waits for the write.

_BUCKET_CURE = (
    "Check the storage service, the network path to it, and the permissions of the node's credentials. "
    "The node recovers by itself when the bucket works again."
)
_DRILL_CURE = "Wait until the drill has ended. Its fault expires by itself."
_DISK_CURE = (
    "Check that the volume is mounted and writable, and read the kernel log (dmesg). "
    "The node recovers by itself when the disk works again."
)


class StoreProbe:
    """The probe for `node.health.probing.keep_probing`. It writes nothing while `refusal` returns a reason."""

    def __init__(self, blobs: NodeStore, refusal: Callable[[], str]) -> None:
        self._blobs = blobs
        self._refusal = refusal
        self._cure = _DISK_CURE if blobs.stores_locally else _BUCKET_CURE
        self._reading: asyncio.Task[str] | None = None
        self._writing: asyncio.Task[str] | None = None
        self._write_timer: asyncio.Task[None] | None = None  # It ends with the write, or when that is overdue.
        self._write_problem = ""

    async def __call__(self) -> Outcome:
        """Return "failed" if reads fail or are too slow, and "degraded" if only writes do."""
        if problem := await self._read_problem():
            self._forget_finished_write()
            cure = _DRILL_CURE if STORE_OUTAGE in problem else self._cure
            return Outcome("failed", f"{self._blobs.location} cannot be read: {problem}", cure)
        if self._refusal():
            return PASSED

        await self._continue_writing()
        if self._write_problem:
            return Outcome("degraded", f"{self._blobs.location} cannot be written: {self._write_problem}", self._cure)
        return PASSED

    async def close(self) -> None:
        """Stop waiting for the operations in progress."""
        tasks = [task for task in (self._reading, self._writing, self._write_timer) if task]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _read_problem(self) -> str:
        is_overdue = self._reading is not None and not self._reading.done()
        if self._reading is None or not is_overdue:
            self._reading = asyncio.create_task(self._read())
        await wait_in_steps(self._reading, READ_SECONDS + MARGIN_SECONDS)

        too_slow = f"no response within {READ_SECONDS:g} s"
        if not self._reading.done():
            return too_slow
        return self._reading.result() or (too_slow if is_overdue else "")

    async def _continue_writing(self) -> None:
        if self._writing is None or self._write_timer is None:
            self._writing = asyncio.create_task(self._write())
            self._write_timer = asyncio.create_task(wait_in_steps(self._writing, WRITE_SECONDS + MARGIN_SECONDS))
        writing = self._writing
        is_overdue = self._write_timer.done()
        await asyncio.wait([writing if is_overdue else self._write_timer], timeout=WRITE_WAIT_SECONDS)

        if writing.done():
            self._writing = None
            self._write_problem = writing.result()
        elif self._write_timer.done():
            self._write_problem = f"no response within {WRITE_SECONDS:g} s"

    def _forget_finished_write(self) -> None:
        """Discard the result of a write from before or during an outage, so that it does not delay the recovery."""
        self._write_problem = ""
        if self._writing and self._writing.done():
            self._writing = None

    async def _read(self) -> str:
        try:
            await self._blobs.probe_read(READ_SECONDS)
        except StoreError as error:
            return str(error)
        return ""

    async def _write(self) -> str:
        try:
            await self._blobs.probe_write(WRITE_SECONDS)
        except StoreFull:  # The check `disk` reports that.
            return ""
        except StoreError as error:
            return str(error)
        return ""
