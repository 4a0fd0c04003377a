"""A reader for a blob that is still being downloaded from an upstream.

An upstream has no part digests, so the blob can be verified only when it is complete. A reader of the whole blob holds
back its last byte until then, so a response with wrong bytes never completes. A client that reads only a range, as in a
lazy pull, verifies it itself. Such a range comes from the upstream wherever the download has not reached it.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import closing, nullcontext, suppress
from typing import Any

from consensus.system.backoff import Backoff
from node.storage.upload_tail import UploadTailReader
from node.telemetry.waits import WaitReason, waiting
from replication.stores import BlobReader, StoreError
from replication.timing import UPDATE_SECONDS

POLL_SECONDS_PER_READER = 0.02  # Added for each further reader, so that many readers get fewer and larger chunks.
MAX_POLL_SECONDS = 0.5
MAX_OPEN_SECONDS = 2.0  # The longest pause between two attempts to open a file that does not exist yet.
CATCH_UP_BYTES = 1024 * 1024  # A reader that was this far behind looks at the file again without waiting for the poll.
MAX_FORWARDED_BYTES = 64 * 1024 * 1024  # A longer range waits for the download, instead of being transferred twice.


class UnverifiedDownload:
    """A download, as all of a gateway's readers see it. It is followed until the last reader has been closed.

    `stored` returns once the blob is verified and stored, or raises TransferError. `open_upload` takes an offset, and
    returns the file that is being written, or None if there is none. The owner calls `start` when there may be one.

    Attributes:
        changed: Set and replaced when there may be more to read.
        on_unused: Called after the last reader.
    """

    def __init__(
        self,
        stored: Coroutine[Any, Any, None],
        open_upload: Callable[[int], Awaitable[UploadTailReader | None]],
        *,
        has_started: bool,
    ) -> None:
        self.open_upload = open_upload
        self.changed = asyncio.Event()
        self.is_queued = False
        self.on_unused: Callable[[], object] = lambda: None
        self.stored = asyncio.create_task(stored)
        self.stored.add_done_callback(self._on_stored)
        self._readers = 0
        self._watcher: asyncio.Task[None] | None = None
        if has_started:
            self.start()

    def set_queued(self, *, is_queued: bool) -> None:
        """Record whether the download waits for its turn."""
        if is_queued != self.is_queued:
            self.is_queued = is_queued
            self._notify()

    def start(self) -> None:
        """Start watching the file. Idempotent."""
        self._watcher = self._watcher or asyncio.create_task(self._watch())

    def add_reader(self) -> None:
        """Count a reader, which must call `remove_reader` once."""
        self._readers += 1

    def remove_reader(self) -> None:
        """Stop following the download if that was the last reader."""
        self._readers -= 1
        if not self._readers:
            self.stored.cancel()
            self.on_unused()

    def _on_stored(self, stored: asyncio.Task[None]) -> None:
        if not stored.cancelled():
            stored.exception()  # The clients may leave before it is raised.
        if self._watcher:
            self._watcher.cancel()
        self._notify()

    def _notify(self) -> None:
        self.changed.set()
        self.changed = asyncio.Event()

    async def _watch(self) -> None:
        with suppress(StoreError):  # The readers then wait until the blob is stored.
            backoff = Backoff(UPDATE_SECONDS, MAX_OPEN_SECONDS, factor=1.5)
            while (upload := await self.open_upload(0)) is None:  # noqa: ASYNC110
                await asyncio.sleep(backoff.next_delay())

            with closing(upload):
                seen_bytes = 0
                while not upload.has_ended:
                    if await upload.wait_for_more(seen_bytes, 0):
                        seen_bytes = upload.size_bytes
                        self._notify()
                    extra_seconds = (self._readers - 1) * POLL_SECONDS_PER_READER
                    await asyncio.sleep(min(UPDATE_SECONDS + extra_seconds, MAX_POLL_SECONDS))


class UnverifiedReader(BlobReader):
    """A reader for sequential reads of `positions`.

    Until the download is stored, the bytes come from its file, or from `read_range`, which takes a start and a stop and
    may return fewer bytes or none. The rest comes from `open_stored`, which takes an offset.
    """

    is_remote = True
    size_bytes = 0

    def __init__(
        self,
        size_bytes: int,
        positions: range,
        download: UnverifiedDownload,
        *,
        open_stored: Callable[[int], Awaitable[BlobReader]],
        read_range: Callable[[int, int], Awaitable[bytes]],
    ) -> None:
        self.size_bytes = size_bytes
        is_whole = len(positions) == size_bytes
        self._unverified_stop = size_bytes - 1 if is_whole else positions.stop
        self._may_forward = not is_whole and len(positions) <= MAX_FORWARDED_BYTES
        self._read_range = read_range
        self._forwarded = b""  # The bytes from the upstream that follow those of the last read.
        self._download = download
        self._open_stored = open_stored
        self._upload: UploadTailReader | None = None
        self._blob: BlobReader | None = None
        self._caught_up_with: asyncio.Event | None = None  # The download's `changed` at the last look at the file.
        self._is_open = True
        download.add_reader()

    async def read(self, offset: int, length: int) -> bytes:
        """Wait for up to `length` bytes at `offset`. Raises TransferError if the download fails or is corrupt."""
        download = self._download
        while not self._forwarded and not download.stored.done():
            changed = download.changed
            may_have_grown = changed is not self._caught_up_with or self._may_forward
            if may_have_grown and offset >= self._readable_stop:
                await self._look_at_upload(offset)
            if self._upload and offset < self._readable_stop:
                return await self._upload.read(offset, min(length, self._readable_stop - offset))

            if self._may_forward:
                self._forwarded = await self._read_range(offset, self._unverified_stop)
                self._may_forward = bool(self._forwarded)
            else:
                with waiting(WaitReason.UPSTREAM) if download.is_queued else nullcontext():
                    await changed.wait()

        if self._forwarded:
            chunk = self._forwarded[:length]
            self._forwarded = self._forwarded[length:]
            return chunk

        download.stored.result()
        self._blob = self._blob or await self._open_stored(offset)
        return await self._blob.read(offset, length)

    async def find_cached(self, offset: int, length: int) -> tuple[int, int] | None:
        """Return the download's file, if it has bytes at `offset` that may be sent now."""
        if self._upload is None or self._forwarded or self._blob or offset >= self._readable_stop:
            return None
        return await self._upload.find_cached(offset, min(length, self._readable_stop - offset))

    @property
    def _readable_stop(self) -> int:
        # The fetcher extends the file with a hole when it takes it over, so the size of an ended upload is wrong.
        if self._upload is None or self._upload.has_ended:
            return 0
        return min(self._upload.size_bytes, self._unverified_stop)

    async def _look_at_upload(self, offset: int) -> None:
        changed = self._download.changed
        self._upload = self._upload or await self._download.open_upload(offset)
        if self._upload:
            await self._upload.wait_for_more(offset, 0)
        is_far_behind = self._readable_stop - offset >= CATCH_UP_BYTES
        self._caught_up_with = None if is_far_behind else changed

    def close(self) -> None:
        """Stop waiting, and close the files. Idempotent."""
        if self._is_open:
            self._is_open = False
            self._download.remove_reader()
        for reader in filter(None, (self._upload, self._blob)):
            reader.close()
