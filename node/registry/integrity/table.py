"""The table in which a node's gateways share what they have recently found out about stored copies.

It is a set-associative cache in shared memory. Nothing is locked, because a lost entry costs only another check.
"""

from __future__ import annotations

import hashlib
import struct
from enum import IntEnum
from functools import lru_cache
from pathlib import Path

from consensus.model.names import Digest
from consensus.system import clock
from node.runtime.shared_memory import map_shared_file

SETS = 8192
WAYS = 8

_KEY_BYTES = 8
_SLOT = struct.Struct(f"<{_KEY_BYTES}sII")  # The key, the expiry in monotonic seconds, and the state.
_SET_BYTES = WAYS * _SLOT.size


class CopyState(IntEnum):
    """The state of the check of one stored copy of a blob."""

    UNKNOWN = 0
    CHECKING = 1
    INTACT = 2
    CORRUPT = 3


_STATES = tuple(CopyState)


class CopyTable:
    """One process's handle for the table in `file`.

    `salt` is a random value of this start of the node. It voids older entries, and keeps clients from choosing blobs
    that displace a certain entry.
    """

    def __init__(self, file: Path | None, salt: str) -> None:
        self._memory = map_shared_file(file, SETS * _SET_BYTES)
        self._salt = salt

    def close(self) -> None:
        """Unmap the table. Idempotent."""
        self._memory.close()

    def key(self, digest: Digest, copy_id: str) -> bytes:
        """Return the key of one copy. A copy that replaces it has another key."""
        return _key(self._salt, digest.hex, copy_id)

    def mark(self, name: str, seconds: float) -> None:
        """Set a mark, as `replication.copies.targets.Marks` describes."""
        self.put(_key(self._salt, name, ""), CopyState.INTACT, seconds and seconds + 1)  # The expiry is rounded down.

    def is_marked(self, name: str) -> bool:
        """Return whether a mark is set."""
        return self.get(_key(self._salt, name, "")) is CopyState.INTACT

    def get(self, key: bytes) -> CopyState:
        """Return the state of a copy, which is UNKNOWN once its entry has expired."""
        start = _set_offset(key)
        slots = self._memory[start : start + _SET_BYTES]
        offset = slots.find(key)
        if offset < 0 or offset % _SLOT.size:
            return CopyState.UNKNOWN
        _, expires_at, state = _SLOT.unpack_from(slots, offset)
        is_valid = clock.monotonic() < expires_at and state < len(_STATES)
        return _STATES[int(state)] if is_valid else CopyState.UNKNOWN

    def put(self, key: bytes, state: CopyState, seconds: float = 0.0) -> None:
        """Set the state of a copy for `seconds`. A new entry replaces the one in its set that expires first."""
        start = _set_offset(key)
        offsets = range(start, start + _SET_BYTES, _SLOT.size)

        def rank(offset: int) -> int:
            found, expires_at, _ = _SLOT.unpack_from(self._memory, offset)
            return -1 if found == key else int(expires_at)

        _SLOT.pack_into(self._memory, min(offsets, key=rank), key, int(clock.monotonic() + seconds), state)


@lru_cache(maxsize=2048)
def _key(salt: str, digest_hex: str, copy_id: str) -> bytes:
    return hashlib.blake2s(f"{salt} {digest_hex} {copy_id}".encode()).digest()[:_KEY_BYTES]


def _set_offset(key: bytes) -> int:
    return int.from_bytes(key) % SETS * _SET_BYTES
