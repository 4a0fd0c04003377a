"""The times at which keys were last used at this node, as the modification times of empty files named by key id.

The gateways share the directory without locks, and need neither the log nor a quorum to write to it.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from consensus.system import clock

KEY_USES_DIRECTORY = "key-uses"
RECORD_SECONDS = 60.0  # A gateway records each key at most once in this period.

log = logging.getLogger(__name__)


class KeyUses:
    """The files in one node's data directory. Times are Unix milliseconds. Only `record` is free of blocking I/O."""

    def __init__(self, data_dir: Path) -> None:
        self._directory = data_dir / KEY_USES_DIRECTORY
        self._recorded: set[str] = set()
        self._period_ends_at = 0.0
        self._has_failed = False

    def record(self, key_id: str) -> None:
        """Record that a key is being used. Call this on the event loop. The file is written in a thread."""
        now = clock.monotonic()
        if now >= self._period_ends_at:
            self._recorded.clear()
            self._period_ends_at = now + RECORD_SECONDS
        if key_id not in self._recorded:
            self._recorded.add(key_id)
            asyncio.get_running_loop().run_in_executor(None, self._write, key_id, clock.cluster_ms())

    def read(self, key_ids: Iterable[str] | None = None) -> dict[str, int]:
        """Return the last use of some keys, by default of all. Keys without a readable file are left out."""
        if key_ids is None:
            key_ids = [path.name for path in self._directory.glob("*")]

        times_ms = {}
        for key_id in key_ids:
            with suppress(OSError):
                times_ms[key_id] = (self._directory / key_id).stat().st_mtime_ns // 1_000_000
        return times_ms

    def forget(self, key_ids: Iterable[str]) -> None:
        """Delete the files of some keys, or raise OSError."""
        for key_id in key_ids:
            (self._directory / key_id).unlink(missing_ok=True)

    def _write(self, key_id: str, time_ms: int) -> None:
        path = self._directory / key_id
        try:
            self._directory.mkdir(exist_ok=True)
            path.touch()
            os.utime(path, ns=(time_ms * 1_000_000, time_ms * 1_000_000))
        except OSError as error:
            if not self._has_failed:
                log.warning("key_use_not_recorded", extra={"reason": str(error)})
            self._has_failed = True
        else:
            self._has_failed = False
