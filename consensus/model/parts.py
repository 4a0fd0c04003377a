"""Blob parts and their digests, which let a node verify a blob before all of it has been downloaded.

The node that receives a push hashes each part with BLAKE3, and the log carries these digests next to the blob's own.
Every region can therefore verify each part against the log, without trusting the node that serves the blob.

The first parts end at 16 KiB, 32 KiB, 64 KiB and so on up to `PART_BYTES`, so that the first bytes can be served early.
All later parts are `PART_BYTES` long. This module performs no I/O.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from blake3 import blake3

PART_BYTES = 4 * 1024 * 1024  # Must be a power of two.
FIRST_PART_BYTES = 16 * 1024
MIN_MULTIPART_BYTES = 1024 * 1024 + 1  # Smaller blobs have no parts, because they download quickly.
MAX_PARTS = 8000  # The most digests that fit in a command, covering about 31 GiB. Larger blobs have no parts.
PART_DIGEST_BYTES = 16


def part_at(offset: int) -> int:
    """Return the number of the part that contains the byte at `offset`."""
    if offset < PART_BYTES:
        return (offset // FIRST_PART_BYTES).bit_length()
    return _early_parts() + offset // PART_BYTES - 1


def part_start(part: int) -> int:
    """Return the offset at which a part starts."""
    return part_stop(part - 1) if part else 0


def part_stop(part: int) -> int:
    """Return the exclusive offset at which a part ends, assuming that the blob is long enough."""
    early = _early_parts()
    return FIRST_PART_BYTES << part if part < early else (part - early + 2) * PART_BYTES


def part_count(size_bytes: int) -> int:
    """Return the number of parts in a blob of this size, or 0 if it is too small or too large to have parts."""
    count = part_at(size_bytes - 1) + 1 if size_bytes >= MIN_MULTIPART_BYTES else 0
    return count if count <= MAX_PARTS else 0


def valid_part_digests(parts: bytes, size_bytes: int) -> bool:
    """Return whether `parts` has the right length for a blob of this size. Empty means unknown and is valid."""
    return not parts or len(parts) == part_count(size_bytes) * PART_DIGEST_BYTES


def new_hasher(content: bytes | memoryview = b"") -> blake3:
    """Return a BLAKE3 hasher that has hashed `content`."""
    from blake3 import blake3  # Only nodes hash parts, so the client does not install it.

    return blake3(content)


def part_digest(hasher: blake3) -> bytes:
    """Return the digest of a part from a hasher that has consumed the whole part."""
    return hasher.digest(PART_DIGEST_BYTES)


class PartHasher:
    """An incremental hasher that computes a blob's part digests from its bytes in order. It is not thread-safe."""

    def __init__(self, finished: bytes = b"") -> None:
        """Start hashing after the parts whose digests are given in `finished`. See `offset` for the position."""
        self._finished = bytearray(finished)
        self._part = len(finished) // PART_DIGEST_BYTES
        self._offset = part_start(self._part)
        self._hasher = new_hasher()

    @property
    def offset(self) -> int:
        """The offset of the next byte to hash. It stops advancing once `full` is true."""
        return self._offset

    @property
    def full(self) -> bool:
        """Whether `MAX_PARTS` parts have been hashed, after which further input is ignored."""
        return self._part == MAX_PARTS

    @property
    def finished(self) -> bytes:
        """The concatenated digests of the completed parts."""
        return bytes(self._finished)

    @classmethod
    def resume(cls, parts: bytes, offset: int) -> PartHasher | None:
        """Return a hasher positioned at the start of the part that contains `offset`.

        `parts` holds the digests computed earlier, and any beyond that position are ignored. Returns None if there are
        too few.
        """
        finished = parts[: min(part_at(offset), MAX_PARTS) * PART_DIGEST_BYTES]
        resumed = cls(finished)
        return resumed if resumed.full or resumed._part == part_at(offset) else None

    def update(self, chunk: bytes) -> None:
        """Hash `chunk` without copying it. Other threads can run in the meantime."""
        view = memoryview(chunk)
        while view and not self.full:
            stop = part_stop(self._part)
            piece = view[: stop - self._offset]
            self._hasher.update(piece)
            self._offset += len(piece)
            view = view[len(piece) :]
            if self._offset == stop:
                self._finished += part_digest(self._hasher)
                self._part += 1
                self._hasher = new_hasher()

    def digests(self, size_bytes: int) -> bytes:
        """Return all part digests of a fully hashed blob of this size, or empty bytes if it has no parts."""
        count = part_count(size_bytes)
        last = part_digest(self._hasher) if count > self._part else b""
        return bytes(self._finished) + last if count else b""


def _early_parts() -> int:
    """Return the number of parts that end at or before `PART_BYTES`."""
    return (PART_BYTES // FIRST_PART_BYTES).bit_length()
