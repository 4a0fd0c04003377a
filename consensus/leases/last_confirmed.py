"""A file that records when this node was last confirmed to be caught up.

It lets a restarted node that cannot reach a quorum report how stale its reads are. The file has one checksummed record,
which is overwritten in place and never synced. A power failure leaves either an older record, which overstates the
staleness, or no valid record, in which case the node serves no stale reads.
"""

from __future__ import annotations

import os
import struct
from pathlib import Path
from zlib import crc32

from consensus.leases import NEVER

_RECORD = struct.Struct("<16sdQQ")  # (boot id, boot time, wall time in ms, confirmed index)
_CHECKSUM = struct.Struct("<I")


class LastConfirmedFile:
    """The file with the last confirmation.

    `boot` is the id of this boot (`shared_status.boot_id`). All methods block.
    """

    def __init__(self, path: Path, boot: bytes) -> None:
        self._path = path
        self._boot = boot

    def read(self, now: float, wall_ms: int) -> tuple[float, int]:
        """Return the time of the last confirmation and the index applied at that time.

        The time is on the same clock as `now`. Return (NEVER, 0) if they are unknown. The age of a record from an
        earlier boot is computed from the wall clock, and is unknown if `wall_ms` is earlier than the recorded time.
        """
        record = self._read_record()
        if record is None:
            return NEVER, 0

        boot, confirmed_at, confirmed_ms, confirmed_index = _RECORD.unpack(record)
        if boot == self._boot:
            return confirmed_at, confirmed_index
        if wall_ms < confirmed_ms:
            return NEVER, 0
        age_seconds = (wall_ms - confirmed_ms) / 1000
        return now - age_seconds, confirmed_index

    def is_from_this_boot(self) -> bool:
        """Return whether the node has written the record since the machine started."""
        record = self._read_record()
        return record is not None and record.startswith(self._boot)

    def write(self, confirmed_at: float, confirmed_index: int, now: float, wall_ms: int) -> None:
        """Overwrite the record. Raises OSError on failure."""
        confirmed_ms = max(0, wall_ms - round(1000 * (now - confirmed_at)))
        record = _RECORD.pack(self._boot, confirmed_at, confirmed_ms, confirmed_index)
        descriptor = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            os.pwrite(descriptor, record + _CHECKSUM.pack(crc32(record)), 0)
        finally:
            os.close(descriptor)

    def _read_record(self) -> bytes | None:
        try:
            data = self._path.read_bytes()
        except OSError:
            return None
        if len(data) != _RECORD.size + _CHECKSUM.size:
            return None

        record = data[: _RECORD.size]
        (checksum,) = _CHECKSUM.unpack_from(data, _RECORD.size)
        return record if crc32(record) == checksum else None
