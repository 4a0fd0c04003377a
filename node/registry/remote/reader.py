"""A reader for a blob that the replicator is still downloading.

It reads the partial file up to the limit that the replicator reports. If the replicator dies, the reader repeats its
request, and the client notices nothing as long as the same download continues. A response never mixes data from two
downloads, because one of them may have been corrupt.
"""

import asyncio
from contextlib import ExitStack, aclosing

from consensus.system import clock
from node.registry.remote.progress import ProgressFanout
from node.replicator.rpc import CONNECT_TIMEOUT_SECONDS, RangeProgress
from node.storage.base import NodeStore
from node.storage.downloads import FilesystemDownloads
from node.storage.reader import FileReader
from node.telemetry.waits import WaitReason, waiting
from replication.fetch.sources import BlobRequest, ReplicatorUnavailable, TransferAborted, TransferError
from replication.stores import BlobNotFound, BlobReader, StoreError
from replication.timing import RETRY_SECONDS


class DownloadReader(BlobReader):
    """A reader of the bytes [start, stop) of a download. It raises TransferError and StoreError."""

    is_remote = True
    size_bytes = 0

    def __init__(
        self,
        progress: ProgressFanout,
        blobs: NodeStore,
        downloads: FilesystemDownloads,
        request: BlobRequest,
        *,
        start: int,
        stop: int,
    ) -> None:
        self.size_bytes = request.size_bytes
        self.has_served_bytes = False
        self._progress = progress
        self._blobs = blobs
        self._downloads = downloads
        self._request = request
        self._start = start
        self._stop = stop
        self._limit = start
        self._complete = False
        self._download_id = ""
        self._reader: BlobReader | None = None
        self._failure: TransferError | StoreError | None = None
        self._changed = asyncio.Event()
        self._queued = ExitStack()  # Counts the request as waiting, until it is closed.
        self._task = asyncio.get_running_loop().create_task(self._listen())

    async def wait_readable(self, offset: int) -> None:
        """Wait until the byte at `offset` can be read, or the range is complete."""
        while self._limit <= offset and not self._complete:
            if self._failure:
                raise self._failure
            self._changed.clear()
            await self._changed.wait()

    async def read(self, offset: int, length: int) -> bytes:
        """Read up to `length` bytes at `offset`, waiting until at least some have been downloaded."""
        await self.wait_readable(offset)
        assert self._reader
        return await self._reader.read(offset, self._take(offset, length))

    def read_cached(self, offset: int, length: int) -> bytes:
        """Return the prefix of a range that has been downloaded, and is in the page cache."""
        if self._reader and offset < self._limit:
            return self._reader.read_cached(offset, self._take(offset, length))
        return b""

    async def find_cached(self, offset: int, length: int) -> tuple[int, int] | None:
        """Return the download's file, if it has bytes at `offset` that may be sent now."""
        if self._reader and offset < self._limit:
            return await self._reader.find_cached(offset, self._take(offset, length))
        return None

    def close(self) -> None:
        """Stop receiving progress and close the file. Idempotent."""
        self._task.cancel()
        self._replace_reader(None)

    def _take(self, offset: int, length: int) -> int:
        """Return how many of these bytes may be served."""
        self.has_served_bytes = True
        return min(length, self._limit - offset)

    async def _listen(self) -> None:
        try:
            await self._receive_progress()
        except (TransferError, StoreError) as error:
            self._failure = error
        except BaseException:
            self._failure = TransferAborted("the reader stopped receiving download progress", self._request.digest)
            raise
        finally:
            self._queued.close()
            self._changed.set()

    async def _receive_progress(self) -> None:
        unreachable_since: float | None = clock.monotonic()  # None from the first message until the call fails.
        while not self._complete:
            try:
                async with aclosing(self._progress.subscribe(self._request, self._start, self._stop)) as messages:
                    async for message in messages:
                        unreachable_since = None
                        await self._handle(message)
                        self._changed.set()
                        if self._complete:
                            return
            except ReplicatorUnavailable:
                now = clock.monotonic()
                if unreachable_since is None:
                    unreachable_since = now
                if now - unreachable_since > CONNECT_TIMEOUT_SECONDS:
                    raise
                await asyncio.sleep(RETRY_SECONDS)

    async def _handle(self, progress: RangeProgress) -> None:
        self._queued.close()
        if progress.download_id:
            await self._open_download(progress.download_id)
        elif not progress.is_complete:
            self._queued.enter_context(waiting(WaitReason.COLD_BLOB))
        if progress.is_complete and not (self._reader and progress.download_id):
            await self._open_stored()
        if self._reader:
            self._limit = max(self._limit, progress.limit)
        self._complete = progress.is_complete

    async def _open_download(self, download_id: str) -> None:
        """Switch to the given download. This fails if data from another download has already been served."""
        if download_id == self._download_id and self._reader:
            return
        if self.has_served_bytes:
            raise TransferAborted("the download restarted after part of the blob had been sent", self._request.digest)
        self._limit = self._start
        self._download_id = download_id
        try:
            self._replace_reader(await self._downloads.reader(download_id, self._request.size_bytes))
        except BlobNotFound:  # The download has already ended. The next message reports the result.
            self._replace_reader(None)

    async def _open_stored(self) -> None:
        blob_reader = await self._blobs.open(self._request.digest)
        old = self._reader  # On disk, a finished download is renamed into place.
        is_same = isinstance(old, FileReader) and isinstance(blob_reader, FileReader) and old.is_same_file(blob_reader)
        if self._reader and self.has_served_bytes and not is_same:
            blob_reader.close()
            raise TransferAborted("the blob was replaced by another copy while it was being sent", self._request.digest)
        blob_reader.expect(self._stop)
        self._replace_reader(blob_reader)

    def _replace_reader(self, reader: BlobReader | None) -> None:
        if self._reader:
            self._reader.close()
        self._reader = reader
