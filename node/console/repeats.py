"""Recognizes a form that is submitted a second time, whichever of the node's gateways gets it.

The gateways share a file with a fixed number of slots. Each slot has the fingerprint of the latest submission that
falls into it. A repetition that reaches another node is not recognized, so the page's script also prevents one.
"""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

from consensus.system.locks import flock

SLOTS = 4096


class RepeatedSubmission(Exception):
    """An earlier request with the same form has made the change, or is making it."""


class SubmissionClaim:
    """The right of one request to make the changes of a form."""

    def __init__(self, file: Path, fingerprint: bytes) -> None:
        self._file = file
        self._fingerprint = fingerprint
        self._is_held = False

    async def acquire(self) -> None:
        """Raise RepeatedSubmission if another request has the claim."""
        if self._is_held:
            return
        if await asyncio.to_thread(self._exchange, self._fingerprint) == self._fingerprint:
            raise RepeatedSubmission
        self._is_held = True

    async def release(self) -> None:
        """Allow the form to be sent again, because it was refused."""
        if self._is_held:
            await asyncio.to_thread(self._exchange, bytes(len(self._fingerprint)))

    def _exchange(self, content: bytes) -> bytes:
        """Write the slot, and return what it had."""
        offset = int.from_bytes(self._fingerprint[:4]) % SLOTS * len(content)
        previous = b""
        with suppress(OSError), self._open() as file:  # On a full disk, users must still be able to delete images.
            flock(file.fileno())
            previous = os.pread(file.fileno(), len(content), offset)
            os.pwrite(file.fileno(), content, offset)
        return previous

    def _open(self) -> BinaryIO:
        return os.fdopen(os.open(self._file, os.O_RDWR | os.O_CREAT, 0o600), "r+b")
