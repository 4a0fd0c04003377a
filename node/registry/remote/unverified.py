"""A reader for a blob that is still being downloaded from an upstream.

An upstream has no part digests, so the blob can be verified only when it is complete. A reader of the whole blob holds
back its last byte until then, so a response with wrong bytes never completes. A client that reads only a range, as in a
lazy pull, verifies it itself. Such a range comes from the upstream wherever the download has not reached it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from node.storage.upload_tail import UploadTailReader
from replication.stores import BlobReader

POLL_SECONDS = 0.03
MAX_FORWARDED_BYTES = 64 * 1024 * 1024  # A longer range waits for the download, instead of being transferred twice.


class UnverifiedReader:
    """A BlobReader for sequential reads of `positions`.

    `stored` returns once the blob is verified and stored, or raises TransferError. Until then, the bytes come from the
    file that `open_upload` returns when it exists, or from `read_range`, which takes a start and a stop and may return
    fewer bytes or none. The rest comes from `open_stored`, which takes an offset.
    """

    def __init__(
        self,
        size_bytes: int,
        positions: range,
        stored: Coroutine[Any, Any, None],
        *,
        open_upload: Callable[[], Awaitable[UploadTailReader | None]],
        open_stored: Callable[[int], Awaitable[BlobReader]],
        read_range: Callable[[int, int], Awaitable[bytes]],
    ) -> None:
        self.size_bytes = size_bytes
        is_whole = len(positions) == size_bytes
        self._unverified_stop = size_bytes - 1 if is_whole else positions.stop
        self._may_forward = not is_whole and len(positions) <= MAX_FORWARDED_BYTES
        self._read_range = read_range
        self._forwarded = b""  # The bytes from the upstream that follow those of the last read.
        self._stored = asyncio.create_task(stored)
        self._open_upload = open_upload
        self._open_stored = open_stored
        self._upload: UploadTailReader | None = None
        self._blob: BlobReader | None = None

    async def read(self, offset: int, length: int) -> bytes:
        """Read up to `length` bytes at `offset`, waiting until there are some.

        Raises:
            TransferError: the download has failed, or its bytes were wrong.
        """
        while not self._forwarded and not self._stored.done():
            upload = self._upload = self._upload or await self._open_upload()
            available_bytes = self._unverified_stop - offset
            # The fetcher extends the file with a hole when it takes it over, so the size of an ended upload is wrong.
            if upload and available_bytes > 0 and await upload.wait_for_more(offset, 0) and not upload.has_ended:
                return await upload.read(offset, min(length, available_bytes))

            if self._may_forward:
                self._forwarded = await self._read_range(offset, self._unverified_stop)
                self._may_forward = bool(self._forwarded)
            else:
                await asyncio.wait([self._stored], timeout=POLL_SECONDS)

        if self._forwarded:
            chunk = self._forwarded[:length]
            self._forwarded = self._forwarded[length:]
            return chunk

        self._stored.result()
        self._blob = self._blob or await self._open_stored(offset)
        return await self._blob.read(offset, length)

    def close(self) -> None:
        """Stop waiting, and close the files. Idempotent."""
        if not self._stored.cancel() and not self._stored.cancelled():
            self._stored.exception()  # The client may have left before it could be raised.
        for reader in filter(None, (self._upload, self._blob)):
            reader.close()
