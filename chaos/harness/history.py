"""Records the clients' writes and computes the values that the registry may return. This module does no I/O.

Every tag, manifest and blob is modelled as a register that holds a digest or None. A write that got no response is in
doubt: it may have taken effect at any time since it started, or never.
"""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import chain
from typing import Literal, NamedTuple

from chaos.harness.images import Descriptor

Value = str | None  # A digest, or None if the object is absent.


Kind = Literal["tag", "manifest", "blob"]


class RegisterKey(NamedTuple):
    """Identifies a register within a repository: a tag by its name, or a manifest or blob by its digest."""

    kind: Kind
    repository: str
    name: str

    def __str__(self) -> str:
        return f"{self.kind} {self.repository} {self.name}"


@dataclass(eq=False, slots=True)
class Write:
    """One write to a register, sent to the node at `address`.

    `ended` is infinite while the write is in flight or in doubt. A rejected write is removed from the history.
    """

    value: Value
    started: float
    ended: float = math.inf
    address: str = ""

    @property
    def acknowledged(self) -> bool:
        """Whether the registry confirmed the write."""
        return self.ended < math.inf


@dataclass(frozen=True, slots=True)
class Swap:
    """An acknowledged compare-and-swap on a tag."""

    key: RegisterKey
    expected: Value
    value: str


@dataclass(eq=False, slots=True)
class PendingUpload:
    """An upload that was started and is not known to have finished.

    `content` is the complete blob that the client intended to send. `address` is the node on which the upload was
    started.
    """

    repository: str
    location: str
    digest: str
    content: bytes
    address: str = ""


def possible_values(writes: Iterable[Write], read_started: float, read_ended: float = math.inf) -> set[Value]:
    """Return the values that a read in the given interval may return.

    A value is excluded if a later write had overwritten it and was acknowledged before the read started.
    """
    candidates = [Write(None, -math.inf, -math.inf), *(write for write in writes if write.started < read_ended)]
    latest_start = max((write.started for write in candidates if write.ended < read_started), default=-math.inf)
    return {write.value for write in candidates if write.ended >= latest_start}


def lost_updates(swaps: Iterable[Swap]) -> list[str]:
    """Describe each pair of swaps that replaced the same value. Only one may succeed, as values are never reused."""
    replacements: dict[tuple[RegisterKey, Value], str] = {}
    conflicts = []
    for swap in swaps:
        other = replacements.setdefault((swap.key, swap.expected), swap.value)
        if other != swap.value:
            conflicts.append(f"{swap.key}: both {other} and {swap.value} replaced {swap.expected}")
    return conflicts


@dataclass(eq=False)
class WriteHistory:
    """Everything that the clients did and observed.

    `pool` holds the blobs and manifests that exist and will never be deleted, keyed by (kind, repository).
    """

    writes: defaultdict[RegisterKey, list[Write]] = field(default_factory=lambda: defaultdict(list))
    swaps: list[Swap] = field(default_factory=list)
    uploads: list[PendingUpload] = field(default_factory=list)
    unexpected_responses: list[str] = field(default_factory=list)  # Responses that a healthy registry would not send.
    disk_faults_active: bool = False  # Disk faults are being injected, so 503, 507 and connection errors are expected.
    pool: defaultdict[tuple[str, str], list[Descriptor]] = field(default_factory=lambda: defaultdict(list))
    # The (address, digest) of each blob pushed to a node.
    pushed_blobs: set[tuple[str, str]] = field(default_factory=set)
    touched: set[RegisterKey] = field(default_factory=set)  # Registers written since their last `reset`.
    acknowledged: int = 0
    progress: asyncio.Event = field(default_factory=asyncio.Event)  # Set whenever a write is acknowledged.

    def begin(self, key: RegisterKey, value: Value, now: float, *, address: str = "") -> Write:
        """Record the start of a write."""
        write = Write(value, now, address=address)
        self.writes[key].append(write)
        self.touched.add(key)
        return write

    def acknowledge(self, write: Write, now: float) -> None:
        """Record that the registry confirmed a write."""
        write.ended = now
        self.acknowledged += 1
        self.progress.set()

    async def wait_for_writes(self, count: int) -> None:
        """Wait until `count` more writes have been acknowledged."""
        target = self.acknowledged + count
        while self.acknowledged < target:
            self.progress.clear()
            await self.progress.wait()

    def count_in_doubt(self) -> int:
        """Return the number of writes since the last `reset` whose outcome is unknown."""
        writes = chain.from_iterable(self.writes[key] for key in self.touched)
        return sum(not write.acknowledged for write in writes)

    def reject(self, key: RegisterKey, write: Write) -> None:
        """Remove a write that the registry rejected, and that therefore can never take effect."""
        self.writes[key].remove(write)

    def reset(self, key: RegisterKey, value: Value, now: float) -> None:
        """Replace a register's writes with the value that was read after a crash.

        No request is in flight at that point, so the read resolves every write that was in doubt.
        """
        self.writes[key] = [Write(value, now, now)]
        self.touched.discard(key)
