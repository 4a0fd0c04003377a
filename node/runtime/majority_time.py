"""The time on which a majority of the members last agreed, which the processes of a node share through a file.

The file has the Unix time at which this machine booted, by the majority's clocks. Adding CLOCK_BOOTTIME gives the
current time. That result is not affected by a jump of this machine's clock, and stays available during a partition.
"""

from __future__ import annotations

import math
from pathlib import Path

from consensus.leases.shared_status import boot_id
from consensus.system import clock

MAJORITY_TIME_FILE = "majority-time"
CACHE_SECONDS = 0.25  # Every process notices a change within this time.


class MajorityTimeFile:
    """The file in the runtime directory of a node. The maintenance process writes it, and any thread may read it."""

    def __init__(self, runtime: Path) -> None:
        self._path = runtime / MAJORITY_TIME_FILE
        self._boot_id = boot_id().hex()
        self._booted_ms: int | None = None
        self._read_at = -math.inf

    def now_ms(self) -> int | None:
        """Return the majority's Unix time in milliseconds, or None if none was recorded since the machine booted."""
        uptime = clock.boottime()
        if uptime - self._read_at >= CACHE_SECONDS:
            self._booted_ms = self._read()
            self._read_at = uptime
        booted_ms = self._booted_ms
        return None if booted_ms is None else booted_ms + int(1000 * uptime)

    def write(self, booted_ms: int) -> None:
        """Record the Unix time in milliseconds at which this machine booted. Raises OSError on failure."""
        temporary = self._path.with_suffix(".new")
        temporary.write_text(f"{self._boot_id} {booted_ms}", "ascii")
        temporary.replace(self._path)

    def _read(self) -> int | None:
        try:
            written_in, booted_ms = self._path.read_text("ascii").split()
            return int(booted_ms) if written_in == self._boot_id else None
        except OSError, ValueError:
            return self._booted_ms
