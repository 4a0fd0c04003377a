"""Detects that a node's clock is far ahead of the time at which the node last ran.

A node without other members cannot tell a long downtime from a clock that was wrong when it started. It therefore
deletes nothing by age until it has run for a day, or until its clock is back near the time that it last trusted.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from pathlib import Path

import msgspec

from consensus.errors import DECODE_ERRORS
from consensus.system import clock

TRUSTED_TIME_FILE = "trusted-time"
MAX_GAP_MS = 24 * 3600 * 1000
PAUSE_SECONDS = 24 * 3600.0
SAVE_SECONDS = 600.0

log = logging.getLogger(__name__)


class _TrustedTime(msgspec.Struct):
    """The last Unix time that the node has trusted, and how long it has run since with a much later one."""

    time_ms: int
    paused_seconds: float = 0.0


class TimeGapCheck:
    """The check of one node. Without a valid file, it starts from `log_time_ms`, which is 0 for an empty state."""

    def __init__(self, data_dir: Path, log_time_ms: int) -> None:
        self._path = data_dir / TRUSTED_TIME_FILE
        self._checked_at = clock.monotonic()
        self._is_paused = False
        self._trusted = _TrustedTime(log_time_ms or clock.cluster_ms())
        with suppress(OSError, *DECODE_ERRORS):
            self._trusted = msgspec.json.decode(self._path.read_bytes(), type=_TrustedTime)

    def is_trusted(self) -> bool:
        """Return whether the current time may be used to delete data."""
        now_ms = clock.cluster_ms()
        checked_at = clock.monotonic()
        if self._is_paused:
            self._trusted.paused_seconds += checked_at - self._checked_at
        self._checked_at = checked_at

        gap_ms = now_ms - self._trusted.time_ms
        is_paused = gap_ms > MAX_GAP_MS and self._trusted.paused_seconds < PAUSE_SECONDS
        if is_paused and not self._is_paused:
            log.warning("clock_gap_found", extra={"seconds": gap_ms // 1000})
        if not is_paused:
            self._trusted = _TrustedTime(now_ms)
        self._is_paused = is_paused
        return not is_paused

    async def keep_saving(self) -> None:
        """Keep the file up to date until cancelled."""
        while True:
            await asyncio.to_thread(self._write, self._encode())
            await asyncio.sleep(SAVE_SECONDS)

    def _encode(self) -> bytes:
        self.is_trusted()
        return msgspec.json.encode(self._trusted)

    def _write(self, content: bytes) -> None:
        """This needs no fsync, because an older or a missing file can only lengthen a pause."""
        with suppress(OSError):  # If the disk is full, the last value stays.
            temporary = self._path.with_suffix(".new")
            temporary.write_bytes(content)
            temporary.replace(self._path)
