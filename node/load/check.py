"""The health check `load`, which warns while requests wait in a queue or the event loops are late.

Each gateway writes a sample into its own slot of a shared file once a second. Any gateway reads all of them. Nothing is
locked, because a half-written sample only gives a wrong figure for a moment.
"""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from consensus.system import clock
from node.health.checks import PASSED, Outcome
from node.runtime.shared_memory import map_shared_file
from node.telemetry import waits
from node.telemetry.waits import WaitReason
from node.units import format_count

BUSY_WAIT_SECONDS = 2.0  # Shorter waits are normal.
BUSY_DELAY_SECONDS = 0.5
DELAY_SAMPLES = 3  # The event loop must have been late this many times in a row.
VALID_SECONDS = 10.0
MAX_GATEWAYS = 1024

_SLOT = struct.Struct(f"ddd{len(WaitReason)}Q")
_SUBJECTS = {
    WaitReason.UPLOAD: "new upload",
    WaitReason.PULL: "pull request",
    WaitReason.COLD_BLOB: "cold blob request",
    WaitReason.UPSTREAM: "upstream request",
}
_CURE = (
    "Clients wait, and nothing is lost. If this lasts, add cores or bandwidth to the region. "
    "See docs/explanation/capacity.md#overload."
)


class LoadSample(NamedTuple):
    """One gateway's load. `waiters` has a number for each `WaitReason`."""

    delay_seconds: float
    longest_wait_seconds: float
    waiters: Sequence[int]


def judge_load(samples: Sequence[LoadSample]) -> Outcome:
    """Return the outcome of the check. Being busy is never a fault."""
    observations = []
    longest_wait_seconds = max((sample.longest_wait_seconds for sample in samples), default=0.0)
    if longest_wait_seconds >= BUSY_WAIT_SECONDS:
        totals = map(sum, zip(*(sample.waiters for sample in samples), strict=True))
        counts = zip(WaitReason, totals, strict=True)
        queues = ", ".join(format_count(count, _SUBJECTS[reason]) for reason, count in counts if count)
        observations.append(f"{queues} waiting, the oldest for {longest_wait_seconds:.0f} s")

    delay_seconds = max((sample.delay_seconds for sample in samples), default=0.0)
    if delay_seconds >= BUSY_DELAY_SECONDS:
        observations.append(f"each request waiting {delay_seconds:.1f} s for the CPU")
    return Outcome("warning", f"busy, with {', and '.join(observations)}", _CURE) if observations else PASSED


class LoadCheck:
    """One process's handle for the file that a node's `gateways` share."""

    def __init__(self, file: Path, gateways: int) -> None:
        self._memory = map_shared_file(file, MAX_GATEWAYS * _SLOT.size)
        self._used_bytes = gateways * _SLOT.size
        self._delays = deque([0.0], maxlen=DELAY_SAMPLES)

    def publish(self, gateway_number: int, delay_seconds: float) -> None:
        """Write a gateway's sample, given the latest delay of its event loop."""
        self._delays.append(delay_seconds)
        waits.publish_waiters()
        waiters = [waits.waiters[reason] for reason in WaitReason]
        longest_wait_seconds = max(map(waits.longest_wait_seconds, WaitReason))
        offset = gateway_number % MAX_GATEWAYS * _SLOT.size
        _SLOT.pack_into(self._memory, offset, clock.monotonic(), min(self._delays), longest_wait_seconds, *waiters)

    def is_busy(self) -> bool:
        """Return whether the check warns."""
        return self.outcome() != PASSED

    def outcome(self) -> Outcome:
        """Return the outcome for the whole node."""
        now = clock.monotonic()
        samples = [
            LoadSample(delay_seconds, wait_seconds, waiters)
            for written_at, delay_seconds, wait_seconds, *waiters in _SLOT.iter_unpack(self._memory[: self._used_bytes])
            if 0 <= now - written_at < VALID_SECONDS
        ]
        return judge_load(samples)
