"""The table in which the processes of a node share the results of their health checks.

The table is in shared memory, so it works while the disk is full or hangs. Each check has one slot, which holds a
length, a CRC-32 and a record. Nothing is locked, because a stopped process would keep the lock. A reader that sees a
half-written slot uses the record that it read last.
"""

from __future__ import annotations

import mmap
import os
import struct
import zlib

import msgspec

from consensus.system import clock
from node.health.checks import Check, Outcome
from node.schemas.status import CheckResult

SLOT_BYTES = 8192
TABLE_BYTES = SLOT_BYTES * len(Check)
MAX_TEXT_CHARACTERS = 1000  # For a cause and for a cure. Both fit into a slot, at four bytes per character.

_HEADER = struct.Struct("<II")
_OFFSETS = {check: SLOT_BYTES * position for position, check in enumerate(Check)}


class CheckRecord(msgspec.Struct, frozen=True):
    """An outcome, with the process that reported it and the times on the monotonic clock."""

    outcome: Outcome
    pid: int
    reported_at: float
    expires_at: float


class HealthTable:
    """One process's handle for the table.

    `descriptor` refers to shared memory of TABLE_BYTES. Without one, the table is private to this object.
    """

    def __init__(self, descriptor: int = -1) -> None:
        self._memory = mmap.mmap(descriptor, TABLE_BYTES)
        self._last_read: dict[Check, tuple[int, CheckRecord]] = {}  # With the checksum of each record.

    def report(self, check: Check, outcome: Outcome, *, valid_seconds: float) -> None:
        """Publish an outcome. The check counts as failed unless it is reported again within `valid_seconds`."""
        now = clock.monotonic()
        shortened = Outcome(outcome.state, _shorten(outcome.cause), _shorten(outcome.cure))
        body = msgspec.msgpack.encode(CheckRecord(shortened, os.getpid(), now, now + valid_seconds))
        slot = _HEADER.pack(len(body), zlib.crc32(body)) + body

        offset = _OFFSETS[check]
        self._memory[offset : offset + len(slot)] = slot

    def record(self, check: Check) -> CheckRecord | None:
        """Return the latest record of a check, even if it has expired, or None if there has been no report."""
        offset = _OFFSETS[check]
        length, checksum = _HEADER.unpack_from(self._memory, offset)
        last_checksum, record = self._last_read.get(check, (0, None))
        if checksum == last_checksum:
            return record

        start = offset + _HEADER.size
        body = self._memory[start : start + min(length, SLOT_BYTES)]
        if body and zlib.crc32(body) == checksum:
            record = msgspec.msgpack.decode(body, type=CheckRecord)
            self._last_read[check] = (checksum, record)
        return record

    def result(self, check: Check) -> CheckResult | None:
        """Return the result of a check, or None before its first report. An expired report is a failure."""
        record = self.record(check)
        if record is None:
            return None

        now = clock.monotonic()
        age_seconds = round(now - record.reported_at, 1)
        outcome = record.outcome
        if now > record.expires_at:
            outcome = Outcome(
                "failed",
                f"process {record.pid} has not reported the {check} check for {age_seconds:.0f} s",
                "That process is hung or stopped. Restart the node if this lasts for more than a minute.",
            )
        return CheckResult(check.value, outcome.state, outcome.cause, outcome.cure, age_seconds)

    def has_reported_failure(self, check: Check) -> bool:
        """Return whether the latest report of a check is "failed". This is fast enough to call for each request."""
        record = self.record(check)
        return record is not None and record.outcome.state == "failed"

    def has_reported_fault(self, check: Check) -> bool:
        """Return whether the latest report of a check is "degraded" or "failed"."""
        record = self.record(check)
        return record is not None and record.outcome.is_fault


def _shorten(text: str) -> str:
    """Return the start of a text, without the unpaired surrogates that file names can contain."""
    return text[:MAX_TEXT_CHARACTERS].encode(errors="replace").decode()
