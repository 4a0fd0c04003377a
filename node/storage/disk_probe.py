"""The health check of the volume that holds a node's data directory."""

from __future__ import annotations

import asyncio

from consensus.system import clock, disk
from consensus.system.timeouts import wait_in_steps
from node.config.schema import Config
from node.health.checks import PASSED, Outcome
from node.health.probing import PROBE_TIMEOUT_SECONDS
from node.runtime.disk_space import SpaceLimit
from node.runtime.faults import FaultFile
from node.units import format_size

HUNG_SECONDS = 10.0  # A busy disk is not a fault, so a probe may take this long.
PROBE_BYTES = 4096

_FREE_SPACE = "Delete images or other files on that volume, or enlarge it. See docs/how-to/manage-disk-space.md."
_REPAIR = "Read the kernel's log on that machine, and repair or replace the disk."
_FULL_IN_DRILL = Outcome(
    "degraded", "a drill has injected the fault disk-full, so uploads are refused", "Wait until the drill has ended."
)


class DiskProbe:
    """The probe for `node.health.probing.keep_probing`. It never reports "failed", because pulls need no writes."""

    def __init__(self, config: Config, faults: FaultFile | None = None) -> None:
        self._config = config
        self._faults = faults
        self._running: asyncio.Task[Outcome] | None = None  # A disk that hangs blocks only this one thread.
        self._started_at = 0.0
        self._outcome = PASSED

    async def __call__(self) -> Outcome:
        """Measure the volume and allocate a small file. This takes at most PROBE_TIMEOUT_SECONDS."""
        if self._faults and self._faults.has("disk-full"):
            return _FULL_IN_DRILL
        if self._running is None:
            self._running = asyncio.create_task(asyncio.to_thread(inspect_volume, self._config), name="disk-probe")
            self._started_at = clock.monotonic()
        running = self._running
        await wait_in_steps(running, PROBE_TIMEOUT_SECONDS)

        seconds = clock.monotonic() - self._started_at
        if running.done():
            self._running = None
            self._outcome = running.result()
        elif seconds >= HUNG_SECONDS:
            return Outcome(
                "degraded", f"the disk of {self._config.data} has not responded for {seconds:.0f} s", _REPAIR
            )
        return self._outcome


def inspect_volume(config: Config) -> Outcome:
    """Judge the free space, and confirm it with a write, which also finds an exceeded quota. This blocks."""
    try:
        outcome = judge_space(config, disk.space(config.data))
        if not outcome.is_fault:
            disk.try_allocate(config.data, PROBE_BYTES)
    except OSError as error:
        cure = _FREE_SPACE if error.errno in disk.FULL_ERRNOS else _REPAIR
        return Outcome("degraded", f"{config.data} cannot be written: {error.strerror}", cure)
    return outcome


def judge_space(config: Config, space: disk.DiskSpace) -> Outcome:
    """Return "degraded" if the node refuses uploads on a volume with this space, and "warning" if it soon will."""
    if space.is_read_only:
        return Outcome("degraded", f"the volume of {config.data} is read-only", f"{_REPAIR} Then mount it writable.")

    free = f"{format_size(space.free_bytes)} free of {format_size(space.total_bytes)}"
    reserve = f"{format_size(config.storage.min_free_bytes)} (storage.min_free_bytes)"
    if space.usable_bytes < SpaceLimit.UPLOADS.bytes_for(config):
        refused = "uploads and new manifests" if space.usable_bytes < SpaceLimit.GROWTH.bytes_for(config) else "uploads"
        if space.lacks_inodes:
            free = f"{space.free_inodes} inodes free of {space.total_inodes}"
        else:
            free = f"{free}, which is less than {reserve}"
        return Outcome("degraded", f"the disk is full: {config.data} has {free}, so {refused} are refused", _FREE_SPACE)

    if space.usable_bytes < SpaceLimit.WARNING.bytes_for(config):
        return Outcome("warning", f"{config.data} has {free}, and uploads are refused below {reserve}", _FREE_SPACE)
    return PASSED
