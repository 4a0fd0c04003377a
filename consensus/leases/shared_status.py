"""The lease status that the metadata server shares with its gateways through a page of shared memory.

The page has two slots that are written alternately, each with a sequence number and a checksum. If no slot is valid,
readers get no status and therefore have no lease.

The supervisor creates the page, and its children inherit it. A starting metadata server clears it first, so that no
lease outlives the process that requested it (rule 5). A status from an earlier boot is ignored, because its times refer
to another clock.
"""

from __future__ import annotations

import mmap
import os
import struct
from dataclasses import dataclass, fields
from operator import attrgetter
from pathlib import Path
from uuid import UUID
from zlib import crc32

SHARED_STATUS_BYTES = 4096

_MAGIC = b"meridian"
_VERSION = 1
_HEADER = struct.Struct("<8sI16sQ")  # (magic, version, boot id, sequence number)
_FIELDS = struct.Struct("<dQQQQQdQQQd?")
_CHECKSUM = struct.Struct("<I")
_BODY_BYTES = _HEADER.size + _FIELDS.size
_SLOT_BYTES = 256

Buffer = bytearray | mmap.mmap


@dataclass(frozen=True, slots=True)
class LeaseStatus:
    """The lease status of a metadata server. Times are CLOCK_BOOTTIME in seconds, or NEVER.

    Attributes:
        lease_until: The time at which the lease expires, or 0 without a lease.
        applied: The applied index. It is at least the one in every request on which the lease is based.
        last_confirmed_at: The last time at which the node was confirmed to be caught up.
        last_confirmed_ms: The same time on the wall clock, in milliseconds since the epoch.
        confirmed_index: An index that covers everything acknowledged anywhere before `last_confirmed_at`.
        durable: The highest applied index that a restart cannot lose.
    """

    lease_until: float
    term: int
    stable: int
    applied: int
    generation: int
    incarnation: int
    last_confirmed_at: float
    last_confirmed_ms: int
    confirmed_index: int
    durable: int
    leader_contact_at: float
    draining: bool


_values = attrgetter(*(field.name for field in fields(LeaseStatus)))


def boot_id() -> bytes:
    """Return the kernel's 16-byte boot id, which changes with each boot. Raises OSError on failure."""
    return UUID(Path("/proc/sys/kernel/random/boot_id").read_text("ascii").strip()).bytes


def open_shared_status(source: int | Path) -> mmap.mmap:
    """Map the shared page from an inherited descriptor or a file, which is created if needed.

    Raises OSError on failure.
    """
    descriptor = source if isinstance(source, int) else os.open(source, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        if os.fstat(descriptor).st_size < SHARED_STATUS_BYTES:
            os.ftruncate(descriptor, SHARED_STATUS_BYTES)
        return mmap.mmap(descriptor, SHARED_STATUS_BYTES)
    finally:
        if not isinstance(source, int):
            os.close(descriptor)


class LeaseStatusWriter:
    """The metadata server's writer of the shared lease status.

    A buffer may have only one writer at a time.
    """

    def __init__(self, buffer: Buffer, boot: bytes) -> None:
        self._buffer = buffer
        self._boot = boot
        self._sequence = 0
        self._clear()

    def write(self, status: LeaseStatus) -> None:
        """Publish a new status. The other slot stays valid during the write."""
        self._sequence += 1
        body = _HEADER.pack(_MAGIC, _VERSION, self._boot, self._sequence) + _FIELDS.pack(*_values(status))
        start = self._sequence % 2 * _SLOT_BYTES
        self._buffer[start : start + _BODY_BYTES + _CHECKSUM.size] = body + _CHECKSUM.pack(crc32(body))

    def _clear(self) -> None:
        """Erase the status of an earlier metadata server (rule 5)."""
        self._buffer[: 2 * _SLOT_BYTES] = bytes(2 * _SLOT_BYTES)


class LeaseStatusReader:
    """A gateway's reader of the shared lease status. It parses the page only when its bytes have changed."""

    def __init__(self, buffer: Buffer, boot: bytes) -> None:
        self._buffer = buffer
        self._boot = boot
        self._cached_bytes = b""
        self._cached_status: LeaseStatus | None = None

    def read(self) -> LeaseStatus | None:
        """Return the newest status that has a valid checksum and is from this boot and version, or None."""
        content = bytes(self._buffer[: 2 * _SLOT_BYTES])
        if content != self._cached_bytes:
            self._cached_status = self._parse_newest(content)
            self._cached_bytes = content
        return self._cached_status

    def _parse_newest(self, content: bytes) -> LeaseStatus | None:
        newest_sequence = 0
        newest_slot = None
        for start in (0, _SLOT_BYTES):
            slot = content[start : start + _BODY_BYTES + _CHECKSUM.size]
            magic, version, boot, sequence = _HEADER.unpack_from(slot)
            is_compatible = magic == _MAGIC and version == _VERSION and self._is_current_boot(boot)
            if is_compatible and sequence > newest_sequence and self._has_valid_checksum(slot):
                newest_sequence = sequence
                newest_slot = slot
        return LeaseStatus(*_FIELDS.unpack_from(newest_slot, _HEADER.size)) if newest_slot is not None else None

    def _is_current_boot(self, boot: bytes) -> bool:
        return boot == self._boot

    def _has_valid_checksum(self, slot: bytes) -> bool:
        return _CHECKSUM.pack(crc32(memoryview(slot)[:_BODY_BYTES])) == slot[_BODY_BYTES:]
