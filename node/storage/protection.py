"""The protection of blobs that another history of the log may still need.

A log that went back in time, or that took over another cluster's store, cannot tell whether the blobs that were stored
until then are needed. Garbage collection keeps them, and they count as unknown, until an operator deletes them.
"""

from __future__ import annotations

import asyncio
from pathlib import Path

from consensus.system import clock
from node.runtime.alarm import ALARM_FILE
from node.runtime.data_swap import PREVIOUS_DIRECTORY
from node.storage.base import NodeStore, StoreRecord


async def protect_blobs(blobs: NodeStore, replaced_ms: int) -> None:
    """Protect the blobs of a log that was replaced at a Unix time, on all nodes that share the store.

    If that time appears to come from a slow clock, all present blobs are protected. A protection never shrinks.

    Raises:
        StoreError: the disk or service failed.
    """
    before_ms = max(replaced_ms, await log_replaced_ms(blobs))
    latest_ms = await blobs.latest_time_ms()
    # A blob from the first moments after the replacement belongs to the new log.
    if latest_ms > clock.wall_ms() or clock.is_future(latest_ms, replaced_ms):
        before_ms = max(before_ms, latest_ms + 1)
    await blobs.write_record(StoreRecord.PROTECTED, str(before_ms).encode())


async def end_protection(blobs: NodeStore) -> None:
    """Let garbage collection delete the protected blobs when they become unreferenced. Raises StoreError."""
    await blobs.write_record(StoreRecord.PROTECTED, b"0")


async def update_checkpoint(blobs: NodeStore, applied: int, started_ms: int) -> None:
    """Save the applied index with the blobs, and protect them if the index has gone back. Raises StoreError."""
    checkpoint = await blobs.read_gc_checkpoint()
    saved_index = int(checkpoint) if checkpoint.strip().isdecimal() else 0
    if applied < saved_index:
        await protect_blobs(blobs, started_ms)
    if applied != saved_index:
        await blobs.write_gc_checkpoint(str(applied))


async def log_replaced_ms(blobs: NodeStore) -> int:
    """Return the Unix time at which the store got an older or another log, or 0. Raises StoreError."""
    record = await blobs.read_record(StoreRecord.PROTECTED)
    return int(record) if record.isdigit() else 0


async def protected_before_ms(blobs: NodeStore, data_dir: Path) -> int:
    """Return the Unix time before which a blob must have been stored to be protected, or 0. Raises StoreError.

    This includes the blobs that `meridian admin salvage` may need, while the node keeps a halted member's history.
    """
    return max(await log_replaced_ms(blobs), await asyncio.to_thread(_rejoined_ms, data_dir))


def _rejoined_ms(data_dir: Path) -> int:
    alarms = (data_dir / PREVIOUS_DIRECTORY).glob(f"*/{ALARM_FILE}")
    # The alarm is later than its directory if the clock was slow during the rejoin.
    paths = [path for alarm in alarms for path in (alarm, alarm.parent)]
    return max((path.stat().st_mtime_ns // 1_000_000 for path in paths), default=0)
