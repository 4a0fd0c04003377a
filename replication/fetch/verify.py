"""Verifies a blob part by part while it is being received. Does no I/O."""

import hashlib
from dataclasses import dataclass
from typing import Any

from consensus.model import parts
from consensus.model.names import Digest
from consensus.model.parts import PART_DIGEST_BYTES, new_hasher, part_at, part_digest, part_start, part_stop


@dataclass(frozen=True, slots=True)
class PartDigests:
    """The expected digests of a blob's parts. A blob without any is one part, with its own digest."""

    digest: Digest
    size_bytes: int
    parts: bytes

    @classmethod
    def for_blob(cls, digest: Digest, size_bytes: int, part_digests: bytes) -> PartDigests | None:
        """Return the digests for a blob, or None if it has none and is too large to buffer as one part."""
        return cls(digest, size_bytes, part_digests) if part_digests or size_bytes <= parts.PART_BYTES else None

    def start(self, offset: int) -> int:
        """Return the start of the part that contains `offset`. The end of the blob maps to itself."""
        if offset == self.size_bytes:
            return offset
        return part_start(part_at(offset)) if self.parts else 0

    def stop(self, offset: int) -> int:
        """Return the end (exclusive) of the part that contains `offset`."""
        return min(part_stop(part_at(offset)), self.size_bytes) if self.parts else self.size_bytes

    def new_hash(self) -> Any:
        """Return a new hash object for one part."""
        return new_hasher() if self.parts else hashlib.new(self.digest.algorithm)

    def matches(self, offset: int, part_hash: Any) -> bool:
        """Return whether a result of `new_hash` has hashed the part that contains `offset`."""
        if not self.parts:
            return bool(part_hash.hexdigest() == self.digest.hex)
        return self.parts.startswith(part_digest(part_hash), part_at(offset) * PART_DIGEST_BYTES)


class Verifier:
    """Verifies consecutive bytes of a blob, starting at a part boundary.

    The bytes before `verified_end` have been verified. `position` is the offset of the next expected byte.
    """

    def __init__(self, digests: PartDigests, start: int) -> None:
        self.verified_end = self.position = start
        self._digests = digests
        self._hash = digests.new_hash()

    def add(self, chunk: bytes | memoryview) -> bool:
        """Hash `chunk`, and return False if it completes a part that fails verification.

        After a failure, `position` is reset to the start of that part and the rest of `chunk` is ignored.
        """
        view = memoryview(chunk)
        while view:
            stop = self._digests.stop(self.verified_end)
            piece = view[: stop - self.position]
            self._hash.update(piece)
            self.position += len(piece)
            view = view[len(piece) :]
            if self.position == stop and not self._finish_part():
                return False
        return True

    def _finish_part(self) -> bool:
        is_valid = self._digests.matches(self.verified_end, self._hash)
        if is_valid:
            self.verified_end = self.position
        self.position = self.verified_end
        self._hash = self._digests.new_hash()
        return is_valid
