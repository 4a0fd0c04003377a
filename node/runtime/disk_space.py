"""The division of the free space on a node's volume.

As the volume fills, the node gives up one use of it after the other, so that deletions and pulls work to the end. Each
limit is a multiple of the reserve, `storage.min_free_bytes`. docs/how-to/manage-disk-space.md has the same table.
"""

from __future__ import annotations

import asyncio
import errno
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from enum import Enum

import msgspec

from consensus.system import disk
from node.config.schema import Config

FULL_SIZE_VOLUME_BYTES = 8 * 1024**3  # The defaults are meant for a volume of at least this size.
MIN_SCALE = 1 / 1024  # This keeps each scaled default within the range that its key allows.
WATCH_SECONDS = 0.1


class SpaceLimit(Enum):
    """The free space below which something changes, as a multiple of `storage.min_free_bytes`."""

    EVICTION = 2.5  # Cached blobs and the images of upstreams are evicted.
    CACHING = 2.0  # Blobs that clients pull from other regions or upstreams are no longer stored.
    WARNING = 1.5  # The disk check warns.
    UPLOADS = 1.0  # Uploads and copies are refused, and the audit files stop growing.
    GROWTH = 0.5  # Commands that add to the state are refused, and scans stop.
    SNAPSHOTS = 0.25  # No snapshot is taken or received. The rest is for the log entries of deletions.

    def bytes_for(self, config: Config) -> int:
        """Return the limit in bytes."""
        return int(self.value * config.storage.min_free_bytes)


def missing_bytes(config: Config, limit: SpaceLimit) -> int:
    """Return how far the free space is below a limit, or 0. This blocks, and raises OSError on failure."""
    return max(0, limit.bytes_for(config) - disk.free_bytes(config.data))


def fit_to_volume(config: Config) -> Config:
    """Return `config` with the default reserve, audit size and log sizes reduced in proportion to a small volume.

    The reserve is then a quarter of the volume, and still exceeds the others together. Values that differ from their
    defaults stay, and so does everything if the volume cannot be measured. This blocks.
    """
    total_bytes = 0
    with suppress(OSError):
        existing = next(path for path in (config.data, *config.data.absolute().parents) if path.exists())
        total_bytes = disk.space(existing).total_bytes
    if not 0 < total_bytes < FULL_SIZE_VOLUME_BYTES:
        return config

    scale = max(MIN_SCALE, total_bytes / FULL_SIZE_VOLUME_BYTES)
    return msgspec.structs.replace(
        config,
        storage=_scale_defaults(config.storage, scale, "min_free_bytes"),
        audit=_scale_defaults(config.audit, scale, "max_bytes"),
        wal=_scale_defaults(config.wal, scale, "segment_bytes", "retain_bytes"),
    )


def _scale_defaults[S: msgspec.Struct](section: S, scale: float, *keys: str) -> S:
    defaults = type(section)()
    unchanged = [key for key in keys if getattr(section, key) == getattr(defaults, key)]
    return msgspec.structs.replace(section, **{key: int(scale * getattr(section, key)) for key in unchanged})


@asynccontextmanager
async def while_space_lasts(config: Config) -> AsyncIterator[None]:
    """Guard a block that writes temporary files of unknown size.

    Raises:
        OSError: the free space is below `SpaceLimit.GROWTH`. The block has not run, or has been cancelled.
    """
    full = OSError(errno.ENOSPC, f"too little disk space is free in {config.data} for temporary files")
    if await asyncio.to_thread(missing_bytes, config, SpaceLimit.GROWTH):
        raise full

    timeout = asyncio.timeout(None)
    try:
        async with timeout:
            watch = asyncio.create_task(_expire_when_full(config, timeout), name="disk-space")
            try:
                yield
            finally:
                watch.cancel()
    except TimeoutError:
        if timeout.expired():
            raise full from None
        raise


async def _expire_when_full(config: Config, deadline: asyncio.Timeout) -> None:
    with suppress(OSError):  # The block meets the same error when it writes.
        while not await asyncio.to_thread(missing_bytes, config, SpaceLimit.GROWTH):  # noqa: ASYNC110
            await asyncio.sleep(WATCH_SECONDS)
        deadline.reschedule(0.0)
