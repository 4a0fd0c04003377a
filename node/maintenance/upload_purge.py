"""Removes idle uploads and updates the node's storage gauges."""

from __future__ import annotations

import asyncio
import logging

from consensus.system import clock, disk
from consensus.system.clock import ClockJumps
from node.config.schema import Config, LimitsConfig
from node.telemetry import metrics
from replication.stores import StoreError, UploadStore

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
            await _update_gauges(uploads, config)
        except (StoreError, OSError) as error:
            log.warning("maintenance_failed", extra={"reason": str(error)})
        await asyncio.sleep(min(GAUGE_SECONDS, interval_seconds))


async def _update_gauges(uploads: UploadStore, config: Config) -> None:
    uploads_by_owner = await uploads.count()
    gauges = metrics.metrics()
    gauges.uploads.set(uploads_by_owner.total())
    gauges.free_bytes.set(disk.free_bytes(config.data))
    gauges.size_bytes.set(disk.space(config.data).total_bytes)
    gauges.min_free_bytes.set(config.storage.min_free_bytes)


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
