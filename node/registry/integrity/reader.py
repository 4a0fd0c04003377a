"""A reader that keeps a response from completing with the bytes of a corrupt copy."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from consensus.system.timeouts import timeout_in_steps
from node.registry.remote import failover
from replication.fetch.sources import TransferCorrupt
from replication.stores import BlobReader


class CopyCheck:
    """The progress of one check of a stored copy, which all of a gateway's pulls of that copy share.

    Attributes:
        project: The project whose pull started the check.
        sendable_bytes: How far a response may get. This includes the last byte only once the check has ended.
        is_corrupt: Whether the copy has failed its check, or was removed before it could be read.
    """

    def __init__(self, project: str) -> None:
        self.project = project
        self.sendable_bytes = 0
        self.is_corrupt = False
        self._has_ended = False
        self._changed = asyncio.Event()

    def advance(self, sendable_bytes: int) -> None:
        """Let the responses continue up to this offset."""
        self.sendable_bytes = sendable_bytes
        self._changed.set()
        self._changed = asyncio.Event()

    def end(self) -> None:
        """Release all responses, whatever the result."""
        self._has_ended = True
        self._changed.set()

    async def reach(self, stop: int) -> bool:
        """Wait until the bytes before `stop` are sendable or the check has ended. Return False if it stalls first."""
        with suppress(TimeoutError):
            while self.sendable_bytes < stop and not self._has_ended:
                async with timeout_in_steps(failover.HEDGE_SECONDS):
                    await self._changed.wait()
            return True
        return False


class CheckedReader(BlobReader):
    """A BlobReader that reads `inner` while its copy is being checked, and fails once the copy is found corrupt.

    If `follows_check` is true, reads stay behind the check, so the end of the blob waits for the result and no single
    wait is long. A check that stalls is not waited for again, because the pull may continue from another store.
    """

    def __init__(self, inner: BlobReader, check: CopyCheck, *, follows_check: bool) -> None:
        self.inner = inner
        self._check = check
        self._follows_check = follows_check

    @property
    def size_bytes(self) -> int:
        """The size of the whole blob."""
        return self.inner.size_bytes

    @property
    def is_remote(self) -> bool:
        """The value of the inner reader."""
        return self.inner.is_remote

    @property
    def max_gap_bytes(self) -> int:
        """The value of the inner reader."""
        return self.inner.max_gap_bytes

    def expect(self, stop: int, *, may_end_early: bool = False) -> None:
        """Pass the announcement on."""
        self.inner.expect(stop, may_end_early=may_end_early)

    async def find_cached(self, offset: int, length: int) -> tuple[int, int] | None:
        """Return the result of the inner reader, with the wait and the errors of `wait_sendable`."""
        await self.wait_sendable(offset + length)
        return await self.inner.find_cached(offset, length)

    async def wait_sendable(self, stop: int) -> None:
        """Wait until the bytes before `stop` may be sent.

        Raises:
            TransferCorrupt: the copy does not match its digest.
        """
        if self._follows_check:
            self._follows_check = await self._check.reach(stop)
        if self._check.is_corrupt:
            raise TransferCorrupt("the copy of the blob in this node's store is corrupt")

    async def read(self, offset: int, length: int) -> bytes:
        """Read up to `length` bytes at `offset`, with the errors of `wait_sendable` and of the inner reader."""
        await self.wait_sendable(offset + length)
        return await self.inner.read(offset, length)

    def close(self) -> None:
        """Close the inner reader. The check continues."""
        self.inner.close()
