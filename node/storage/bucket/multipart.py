"""Uploads a file to the bucket, part by part, while the file is still being written.

The file keeps all bytes until the blob is committed, so a failed multipart upload only costs time. Parts that are not
known to be stored are sent again, all of them if necessary. Progress is saved in a file next to the data, so that any
process can resume the upload.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext, suppress
from pathlib import Path
from typing import Any

import msgpack

from consensus.system import clock, entropy
from node.storage.base import disk_errors
from node.storage.bucket import MAX_OBJECT_PARTS
from node.storage.bucket.client import BucketClient, BucketErrorResponse, PartTag
from node.storage.bucket.links import data_key
from replication.stores import StoreError, StoreFailed, StoreUnavailable

# HTTP statuses which mean that the service lost the parts, or that they were cleaned up.
_PARTS_LOST_STATUSES = {400, 404, 412}
MAX_CONCURRENT_PARTS = 4  # Concurrent part uploads per file.
MAX_IN_FLIGHT_BYTES = 64 * 1024 * 1024  # Total size of the parts in memory, over all files of a process.
BACKOFF_SECONDS = 10.0
SMALL_FILE_BYTES = 1024 * 1024  # A file up to this size does not wait for the parts of other files.

log = logging.getLogger(__name__)


class PartMemoryBudget:
    """A limit on the memory used by the parts of all files.

    The limit is MAX_IN_FLIGHT_BYTES or two parts of the configured size, whichever is larger. A part that exceeds the
    limit is sent alone.
    """

    def __init__(self, part_bytes: int) -> None:
        self._size_bytes = self._available_bytes = max(MAX_IN_FLIGHT_BYTES, 2 * part_bytes)
        self._queue_lock = asyncio.Lock()  # Serves waiters in order, so that large parts do not starve.
        self._freed = asyncio.Event()

    @asynccontextmanager
    async def reserve(self, size_bytes: int) -> AsyncIterator[None]:
        """Wait until `size_bytes` are available, and reserve them for the duration of the block."""
        reserved = min(size_bytes, self._size_bytes)
        async with self._queue_lock:
            while self._available_bytes < reserved:
                self._freed.clear()
                await self._freed.wait()
            self._available_bytes -= reserved
        try:
            yield
        finally:
            self._available_bytes += reserved
            self._freed.set()


class MultipartUpload:
    """The multipart upload of the file `data` in `directory`.

    All methods except `advance` run in the connection's thread.
    """

    def __init__(self, client: BucketClient, directory: Path, budget: PartMemoryBudget) -> None:
        """Prepare the upload. `budget` is shared with the uploads of all other files."""
        self.sent_bytes = 0  # The length of the contiguous prefix that has been sent.
        self._client = client
        self._directory = directory
        self._budget = budget
        self._part_slots = asyncio.Semaphore(MAX_CONCURRENT_PARTS)
        self._part_bytes = client.settings.part_bytes
        self._scheduled_bytes = 0  # The offset up to which parts have been scheduled.
        self._name = entropy.new_uuid()
        self._upload_id = ""
        self._tags: dict[int, PartTag] = {}  # By part number.
        self._tasks: dict[int, asyncio.Task[None]] = {}
        self._create_lock = asyncio.Lock()
        self._backoff_until = 0.0  # After a failed part, sending pauses until this time or until `finish`.

    def advance(self, stop: int) -> None:
        """Report that the file is final up to offset `stop`, and send any complete parts. Thread-safe."""
        if stop - self._scheduled_bytes >= self._part_bytes:
            self._scheduled_bytes = stop // self._part_bytes * self._part_bytes
            self._client.call_soon(self._send_complete_parts, self._scheduled_bytes)

    async def wait_for_lag(self, stop: int, max_lag_bytes: int) -> None:
        """Wait until at most `max_lag_bytes` before offset `stop` are unsent, or until sending fails."""
        while stop - self.sent_bytes > max_lag_bytes and self._tasks and not self._is_backing_off:
            await asyncio.wait(self._tasks.values(), return_when=asyncio.FIRST_COMPLETED)

    def load_progress(self, stop: int) -> None:
        """Load the progress that another process saved. Call this before any part is started.

        Only parts that end at or before offset `stop` are kept, because later bytes may have changed since.
        """
        with suppress(OSError, ValueError, TypeError, msgpack.UnpackException):
            content = (self._directory / "parts").read_bytes()
            self._name, self._upload_id, part_bytes, tags = msgpack.unpackb(content, strict_map_key=False)
            self._part_bytes = part_bytes
            self._tags = {number: tag for number, tag in tags.items() if number * part_bytes <= stop}
            self._update_sent_bytes()
            self._scheduled_bytes = self.sent_bytes

    async def drain(self, seconds: float) -> None:
        """Wait up to `seconds` for the parts in flight, cancel the rest, and save the progress."""
        if tasks := [*self._tasks.values()]:
            _, pending = await asyncio.wait(tasks, timeout=seconds)
            await _cancel_and_wait(pending)
        self._save_progress()

    async def finish(self, size_bytes: int) -> str:
        """Send the rest of the now complete file, and return the name of the resulting data object.

        Each call produces a different name.

        Raises:
            StoreFull: the disk is full.
            StoreFailed: the disk or service failed.
        """
        try:
            await self._finish(size_bytes)
        except BucketErrorResponse as error:
            # If the object exists, only the response to an earlier attempt was lost.
            if not await self._object_exists(size_bytes):
                if error.status not in _PARTS_LOST_STATUSES or not self._upload_id:
                    raise
                log.info("multipart_retried", extra={"reason": str(error)})
                await self.abort()
                await self._finish(size_bytes)

        name = self._name
        self._upload_id = ""
        await self.abort()
        return name

    async def abort(self) -> None:
        """Abort the multipart upload and reset. The bucket cleanup removes it later if aborting fails."""
        await _cancel_and_wait(self._tasks.values())
        key = self._key
        upload_id = self._upload_id
        self._name = entropy.new_uuid()
        self._upload_id = ""
        self._scheduled_bytes = 0
        self._tags.clear()
        self._update_sent_bytes()
        if upload_id:
            with suppress(StoreError):
                await self._client.abort_multipart(key, upload_id)

    @property
    def _is_backing_off(self) -> bool:
        return clock.monotonic() < self._backoff_until

    @property
    def _key(self) -> str:
        return data_key(self._name)

    async def _object_exists(self, size_bytes: int) -> bool:
        """Return whether the complete data object already exists."""
        with suppress(BucketErrorResponse):
            stored = await self._client.head(self._key)
            return stored.size_bytes == size_bytes
        return False

    def _send_complete_parts(self, stop: int) -> None:
        """Start uploading the complete parts before offset `stop`."""
        if self._is_backing_off:
            return
        for number in range(self.sent_bytes // self._part_bytes + 1, stop // self._part_bytes + 1):
            self._start_part(number, (number - 1) * self._part_bytes, number * self._part_bytes)

    def _start_part(self, number: int, start: int, stop: int) -> None:
        if number not in self._tags and number not in self._tasks:
            self._tasks[number] = asyncio.get_running_loop().create_task(self._send_part(number, start, stop))
            self._tasks[number].add_done_callback(lambda done: self._on_part_done(number, done))

    def _on_part_done(self, number: int, done: asyncio.Task[None]) -> None:
        self._tasks.pop(number)
        if not done.cancelled() and done.exception():
            self._backoff_until = clock.monotonic() + BACKOFF_SECONDS

    async def _finish(self, size_bytes: int) -> None:
        # Grow the parts if needed: other regions may accept larger blobs than clients can push here.
        if not self._tags:
            self._part_bytes = max(self._part_bytes, -(-size_bytes // MAX_OBJECT_PARTS))
        if size_bytes <= self._part_bytes and not self._upload_id:
            async with self._budget.reserve(size_bytes) if size_bytes > SMALL_FILE_BYTES else nullcontext():
                content = await asyncio.to_thread(self._read, 0, size_bytes)
                await self._client.put(self._key, content, replace=False, is_data=True)
            return

        self._backoff_until = 0.0
        starts = range(0, size_bytes, self._part_bytes)
        for number, start in enumerate(starts, 1):
            self._start_part(number, start, min(start + self._part_bytes, size_bytes))
        await self._wait_for_parts()

        self._save_progress()  # If the response is lost, the next attempt uses the saved name to find the object.
        tags = [self._tags[number] for number in range(1, len(starts) + 1)]
        await self._client.complete_multipart(self._key, self._upload_id, tags, replace=False)

    async def _wait_for_parts(self) -> None:
        """Wait for all parts. If one fails, cancel the others, save the progress and raise its error."""
        tasks = [*self._tasks.values()]
        try:
            await asyncio.gather(*tasks)
        except BaseException:
            await _cancel_and_wait(tasks)
            self._save_progress()
            raise

    async def _send_part(self, number: int, start: int, stop: int) -> None:
        async with self._part_slots, self._budget.reserve(stop - start):
            if self._is_backing_off:
                raise StoreUnavailable("multipart upload paused because another part failed to upload")
            upload_id = await self._ensure_created()
            content = await asyncio.to_thread(self._read, start, stop)
            self._tags[number] = await self._client.put_part(self._key, upload_id, number, content)
            self._update_sent_bytes()

    async def _ensure_created(self) -> str:
        async with self._create_lock:
            if not self._upload_id:
                self._upload_id = await self._client.begin_multipart(self._key)
            return self._upload_id

    def _save_progress(self) -> None:
        if self._upload_id:
            content = msgpack.packb((self._name, self._upload_id, self._part_bytes, self._tags))
            with suppress(OSError):  # Without saved progress, the next process sends everything again.
                (self._directory / "parts").write_bytes(content)

    def _update_sent_bytes(self) -> None:
        parts = self.sent_bytes // self._part_bytes if self._tags else 0
        while parts + 1 in self._tags:
            parts += 1
        self.sent_bytes = parts * self._part_bytes

    def _read(self, start: int, stop: int) -> bytes:
        with disk_errors("reading an upload"), (self._directory / "data").open("rb", buffering=0) as file:
            content = os.pread(file.fileno(), stop - start, start)
        if len(content) != stop - start:
            raise StoreFailed("an upload's data file was truncated while it was being read")
        return content


async def _cancel_and_wait(tasks: Any) -> None:
    task_list = [*tasks]
    for task in task_list:
        task.cancel()
    await asyncio.gather(*task_list, return_exceptions=True)
