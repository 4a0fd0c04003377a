"""The fault that a drill has injected into this member, which its processes share through a file.

The file has a deadline on the boot-time clock, and every reader compares it with the current time. A fault therefore
ends on time without a timer or a quorum. The supervisor deletes the file when the node starts.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Literal

import msgspec

from consensus.errors import DECODE_ERRORS
from consensus.system import clock
from consensus.system.locks import flock
from consensus.transport.faults import CUT

FAULT_FILE = "fault"
CACHE_SECONDS = 0.1  # Every process notices a change within this time.
STORE_OUTAGE = "a drill has injected the fault store-outage"
ISOLATED = "isolated by a drill"

FaultType = Literal["isolate", "refuse-clients", "delay", "store-outage", "disk-full", "hang", "ignore-clients"]
ProcessName = Literal["metadata", "replicator", "maintenance"]


class Fault(msgspec.Struct, frozen=True, kw_only=True):
    """A fault. The links between `members`, which form the region, are not affected.

    `deadline` is CLOCK_BOOTTIME. `process` is the one that the fault "hang" stops.
    """

    faults: tuple[FaultType, ...]
    seconds: float
    delay_ms: int
    actor: str
    members: tuple[str, ...]
    deadline: float = 0.0
    process: ProcessName | None = None


class FaultFile:
    """The fault in the runtime directory of a node. Any thread may use it."""

    def __init__(self, runtime: Path) -> None:
        self._path = runtime / FAULT_FILE
        self._cache: tuple[float, Fault | None] = (0.0, None)  # (time of expiry, content)

    def active(self) -> Fault | None:
        """Return the fault that is in effect. This reads the file at most once in CACHE_SECONDS."""
        now = clock.boottime()
        cached_until, fault = self._cache
        if now >= cached_until:
            fault = self.read()
            self._cache = now + CACHE_SECONDS, fault
        return fault if fault is not None and now < fault.deadline else None

    def link_delay(self, member: str) -> float:
        """Return the delay of the link to another member (see `consensus.transport.faults.LinkDelay`)."""
        fault = self.active()
        if fault is None or member in fault.members:
            return 0.0
        return CUT if "isolate" in fault.faults else fault.delay_ms / 1000

    def has(self, fault_type: FaultType) -> bool:
        """Return whether a fault of this type is in effect."""
        fault = self.active()
        return fault is not None and fault_type in fault.faults

    def refusal(self) -> str:
        """Return the message with which clients are refused, or "" if they are served."""
        fault = self.active()
        if fault is None or {"refuse-clients", "ignore-clients"}.isdisjoint(fault.faults):
            return ""
        return "this region refuses clients during a failover drill. Use another region, or retry later."

    def store_outage(self) -> str:
        """Return the error with which the operations of the blob store fail, or "" if they work."""
        return STORE_OUTAGE if self.has("store-outage") else ""

    def read(self) -> Fault | None:
        """Return the stored fault, which may have expired. A file that cannot be read counts as no fault."""
        try:
            return msgspec.json.decode(self._path.read_bytes(), type=Fault)
        except (OSError, *DECODE_ERRORS):
            return None

    @contextmanager
    def locked(self) -> Iterator[Fault | None]:
        """Exclude other writers, and yield the stored fault. Raises OSError on failure."""
        descriptor = os.open(self._path.parent, os.O_RDONLY)
        try:
            flock(descriptor)
            yield self.read()
        finally:
            os.close(descriptor)

    def write(self, fault: Fault | None) -> None:
        """Replace or delete the stored fault, inside `locked`. Raises OSError on failure."""
        if fault is None:
            self._path.unlink(missing_ok=True)
        else:
            temporary = self._path.with_suffix(".new")
            temporary.write_bytes(msgspec.json.encode(fault))
            temporary.replace(self._path)
