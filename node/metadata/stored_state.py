"""The files with which a gateway serves stale reads without the help of the metadata server (lease rule 9).

A stale read needs the time of the last confirmation, and may return only data that a power failure cannot undo. The
metadata server normally provides both, but it may be dead, hung or unable to write. Neither needs free disk space.
"""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Protocol

from consensus.db import files
from consensus.errors import StateRejected
from consensus.leases.last_confirmed import LastConfirmedFile
from consensus.leases.shared_status import boot_id
from consensus.system import clock
from consensus.system.coalesce import Coalescer

LAST_CONFIRMED_FILE = "last-confirmed"
SYNC_TIMEOUT_SECONDS = 4.0


class StoredState(Protocol):
    """The state of a member as it is on the disk."""

    def last_confirmed(self) -> tuple[float, int]:
        """Return the saved time and index of the last confirmation, as `LastConfirmedFile.read` does."""

    async def make_durable(self, index: int) -> bool:
        """Make the state durable up to `index`, which the caller has read. Return whether that succeeded."""


class DataDirectoryState:
    """The `StoredState` in a data directory."""

    def __init__(self, data_dir: Path) -> None:
        self._state_dir = data_dir / "state"
        self._file = LastConfirmedFile(data_dir / LAST_CONFIRMED_FILE, boot_id())
        self._coalescer = Coalescer(self._sync)
        self._durable = 0

    def last_confirmed(self) -> tuple[float, int]:
        """Read the file in which the metadata server saves the last confirmation every second."""
        return self._file.read(clock.boottime(), clock.wall_ms())

    async def make_durable(self, index: int) -> bool:
        """Sync the database, unless an earlier call covered `index`. This takes at most SYNC_TIMEOUT_SECONDS."""
        if index <= self._durable:
            return True
        try:
            async with asyncio.timeout(SYNC_TIMEOUT_SECONDS):
                await self._coalescer.join()
        except OSError, StateRejected:  # TimeoutError is an OSError.
            return False
        self._durable = max(self._durable, index)
        return True

    async def close(self) -> None:
        """Stop waiting for a sync that is in progress."""
        await self._coalescer.close()

    async def _sync(self) -> None:
        await asyncio.to_thread(files.sync_commits, self._state_dir)
