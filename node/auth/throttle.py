"""Rate limiting with the generic cell rate algorithm, in a table that all gateways of a node share.

Each key needs only one number: the time at which its allowance is full again. The table has a fixed size, and a new key
replaces the neighbor that is closest to a full allowance. Gateways do not lock it, so a race can miss a request.
"""

from __future__ import annotations

import hashlib
import math
import struct
from pathlib import Path
from typing import NamedTuple

from consensus.system import clock
from node.runtime.shared_memory import map_shared_file

SETS = 1 << 16
WAYS = 4
_SLOT = struct.Struct("Qd")  # A part of the key's hash, and the time on the monotonic clock.
_SET = struct.Struct("Qd" * WAYS)


class Rate(NamedTuple):
    """An allowance of `burst` requests, which regains one request every `seconds`."""

    seconds: float
    burst: int


class Throttle:
    """The table in the file `path`, or in this process alone if there is no usable file.

    `secret` keeps clients from choosing keys that collide.
    """

    def __init__(self, path: Path | None, secret: bytes) -> None:
        self._hash = hashlib.blake2b(key=hashlib.sha256(secret).digest(), digest_size=16)
        self._table = map_shared_file(path, SETS * _SET.size)

    def delay(self, key: str, rate: Rate) -> int:
        """Return the seconds, rounded up, until the key has a request left. 0 means that it has one now."""
        _, _, full_at = self._find(key)
        return max(0, math.ceil(full_at - clock.monotonic() - rate.seconds * (rate.burst - 1)))

    def charge(self, key: str, rate: Rate, requests: int = 1) -> None:
        """Take requests from the key's allowance. A negative number gives them back."""
        offset, tag, full_at = self._find(key)
        now = clock.monotonic()
        full_at = min(max(full_at, now) + requests * rate.seconds, now + rate.seconds * rate.burst)
        _SLOT.pack_into(self._table, offset, tag, full_at)

    def _find(self, key: str) -> tuple[int, int, float]:
        """Return the offset of the key's slot, the key's tag, and the time at which its allowance is full again."""
        digest = self._hash.copy()
        digest.update(key.encode())
        position, tag = struct.unpack("QQ", digest.digest())
        set_offset = position % SETS * _SET.size
        values = _SET.unpack_from(self._table, set_offset)
        tags = values[::2]
        times = values[1::2]

        if tag in tags:
            way = tags.index(tag)
            full_at = times[way]
        else:
            way = times.index(min(times))
            full_at = 0.0
        return set_offset + way * _SLOT.size, tag, full_at
