"""A reader for a blob that is still being downloaded from an upstream.

An upstream has no part digests, so the blob can be verified only when it is complete. The reader holds back the last
byte of its range until then. A response with wrong bytes therefore never completes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from node.storage.upload_tail import UploadTailReader
from replication.stores import BlobReader

POLL_SECONDS = 0.03


class UnverifiedReader:
    """A BlobReader for sequential reads up to `stop`.

    `stored` returns once the blob is verified and stored, or raises TransferError. Until then, the bytes come from the
    file that `open_upload` returns when it exists. The rest comes from `open_stored`, which takes an offset.
    """

    def __init__(
        self,
        size_bytes: int,
        stop: int,
        stored: Coroutine[Any, Any, None],
        open_upload: Callable[[], Awaitable[UploadTailReader | None]],
        open_stored: Callable[[int], Awaitable[BlobReader]],
    ) -> None:
        self.size_bytes = size_bytes
        self._stop = stop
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
        while not self._stored.done():
            upload = self._upload = self._upload or await self._open_upload()
            # The fetcher extends the file with a hole when it takes it over, so the size of an ended upload is wrong.
            if upload and offset < self._stop - 1 and await upload.wait_for_more(offset, 0) and not upload.has_ended:
                return await upload.read(offset, min(length, self._stop - 1 - offset))
            await asyncio.wait([self._stored], timeout=POLL_SECONDS)

        self._stored.result()
        self._blob = self._blob or await self._open_stored(offset)
        return await self._blob.read(offset, length)

    def close(self) -> None:
        """Stop waiting, and close the files. Idempotent."""
        if not self._stored.cancel() and not self._stored.cancelled():
            self._stored.exception()  # The client may have left before it could be raised.
        for reader in filter(None, (self._upload, self._blob)):
            reader.close()
