"""The disk space that the cache may take. Pushes need what is left below `SpaceLimit.CACHING`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from consensus.system import disk
from node.errors import UpstreamUnavailable
from node.management.services import Services
from node.runtime.disk_space import SpaceLimit

SMALL_BLOB_BYTES = 64 * 1024  # A tag follows its upstream only if the config of the new image can be stored.
MAX_RESERVES_FOR_A_BLOB = 32  # A larger blob, in units of `storage.min_free_bytes`, does not displace other images.


class NoRoom(UpstreamUnavailable):
    """A blob is not stored, because pushes need the space. `size_bytes` is its size, or 0 if that is unknown."""

    def __init__(self, reason: str, size_bytes: int) -> None:
        super().__init__(reason)
        self.size_bytes = size_bytes


class CacheSpace:
    """The downloads of one node from all upstreams. `is_low` is set when one of them finds that eviction is due."""

    def __init__(self, services: Services) -> None:
        self._config = services.config
        self._is_on_disk = services.this_member.store.stores_locally
        self._reserved_bytes = 0
        self.is_low = asyncio.Event()
        self.refused_bytes = 0  # The largest blob that has found no room since the last round of eviction.

    async def missing_bytes(self, extra_bytes: int = 0) -> int:
        """Return the number of bytes that eviction should free, so that `extra_bytes` fit too."""
        if not self._is_on_disk:
            return 0
        free_bytes = await asyncio.to_thread(disk.free_bytes, self._config.data)
        return max(0, SpaceLimit.EVICTION.bytes_for(self._config) + self._reserved_bytes + extra_bytes - free_bytes)

    @asynccontextmanager
    async def reserve(self, size_bytes: int) -> AsyncIterator[None]:
        """Count a download for the duration of the block, or raise NoRoom."""
        self._reserved_bytes += size_bytes
        try:
            missing_bytes = await self.missing_bytes()
            if missing_bytes:
                self.is_low.set()

            limit = SpaceLimit.WARNING if 0 < size_bytes <= SMALL_BLOB_BYTES else SpaceLimit.CACHING
            if missing_bytes > SpaceLimit.EVICTION.bytes_for(self._config) - limit.bytes_for(self._config):
                if size_bytes <= MAX_RESERVES_FOR_A_BLOB * self._config.storage.min_free_bytes:
                    self.refused_bytes = max(self.refused_bytes, size_bytes)
                raise NoRoom("the cache is full, and the remaining disk space is kept for pushes", size_bytes)
            yield
        finally:
            self._reserved_bytes -= size_bytes
