"""Removes idle uploads and updates the node's storage gauges."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from contextlib import suppress
from pathlib import Path

from consensus.system import clock, disk
from consensus.system.clock import ClockJumps
from node.config.schema import Config, LimitsConfig
from node.telemetry import metrics
from replication.stores import StoreError, UploadStore, owner_of

GAUGE_SECONDS = 5.0  # The interval between updates of the gauges.
MAX_PURGE_INTERVAL_SECONDS = 60.0
IDLE_SECONDS_AT_LIMIT = 600.0  # The longest that an idle upload is kept when it prevents new uploads from starting.

log = logging.getLogger(__name__)


async def run_upload_purge(uploads: UploadStore, config: Config) -> None:
    """Purge idle uploads and update the gauges until cancelled. Disk errors are logged and retried."""
    interval_seconds = min(MAX_PURGE_INTERVAL_SECONDS, config.limits.upload_idle_seconds / 4)
    purged_at = clock.monotonic()
    jumps = ClockJumps()
    while True:
        try:
            if clock.monotonic() - purged_at >= interval_seconds:
                purged_at = clock.monotonic()
                if purged := await _purge(uploads, config.limits, jumps.steady_seconds()):
                    log.info("uploads_expired", extra={"uploads": purged})
            if removed := await free_space_of_largest_owner(uploads, config):
                log.warning("uploads_removed_for_space", extra={"uploads": removed})
            await _update_gauges(uploads, config)
        except (StoreError, OSError) as error:
            log.warning("maintenance_failed", extra={"reason": str(error)})
        await asyncio.sleep(min(GAUGE_SECONDS, interval_seconds))


async def free_space_of_largest_owner(uploads: UploadStore, config: Config) -> int:
    """Delete the open uploads of one owner if they are the reason why all uploads are refused. Return their number.

    Uploads count towards no quota until they are complete, so this keeps one owner from holding the whole disk.
    """
    missing_bytes = config.storage.min_free_bytes - await asyncio.to_thread(disk.free_bytes, config.data)
    if missing_bytes <= 0:
        return 0

    sizes = await asyncio.to_thread(_bytes_by_owner, config.data / "uploads")
    for owner, size_bytes in sizes.most_common(1):
        if size_bytes > missing_bytes + config.storage.min_free_bytes:
            return await uploads.remove_expired(0, owner)
    return 0


def _bytes_by_owner(directory: Path) -> Counter[str]:
    sizes = Counter[str]()
    for file in directory.glob("*/*"):
        with suppress(FileNotFoundError):
            sizes[owner_of(file.parent.name)] += file.stat().st_size
    return sizes


async def _update_gauges(uploads: UploadStore, config: Config) -> None:
    uploads_by_owner = await uploads.count()
    metrics.OPEN_UPLOADS.set(uploads_by_owner.total())
    metrics.DISK_FREE_BYTES.set(disk.free_bytes(config.data))
    metrics.DISK_SIZE_BYTES.set(disk.space(config.data).total_bytes)


async def _purge(uploads: UploadStore, limits: LimitsConfig, steady_seconds: float) -> int:
    """Delete idle uploads, and return their number.

    A shorter idle time applies when the node's limit or a client's limit on open uploads is reached. File times prove
    only that an upload has been idle for up to `steady_seconds`, the time since the clock last jumped.
    """
    idle_seconds = limits.upload_idle_seconds
    count = await uploads.count()
    owners_at_limit = [owner for owner, open_uploads in count.items() if open_uploads >= limits.uploads_per_client]
    if count.total() >= limits.uploads:
        owners_at_limit = [""]  # This selects all owners.

    purged = 0
    if steady_seconds >= idle_seconds:
        purged += await uploads.remove_expired(idle_seconds)

    seconds_at_limit = min(idle_seconds, IDLE_SECONDS_AT_LIMIT)
    if steady_seconds >= seconds_at_limit:
        for owner in owners_at_limit:
            purged += await uploads.remove_expired(seconds_at_limit, owner)
    return purged
