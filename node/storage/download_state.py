"""The `state` file in a download's directory, which records how many bytes of each piece are received.

The file is updated in place after the data is written, and is not synced. A part that failed verification is never
recorded as received. Processes of the same incarnation of the node can trust the file as it is. Later incarnations
trust it only as far as the part digests confirm the data. The functions raise OSError.
"""

import errno
import os
import struct
from typing import NamedTuple

from consensus.model.names import Digest
from consensus.model.parts import new_hasher

_HEADER = struct.Struct("16s16s16s")
_ENTRY = struct.Struct(">I")  # The number of bytes received of one piece.


class StateHeader(NamedTuple):
    """Checksums of the blob and its piece size, of the writer's incarnation, and of the part digests that it used."""

    blob: bytes
    incarnation: bytes
    parts: bytes


def header_for(digest: Digest, piece_bytes: int, incarnation: str, parts: bytes) -> StateHeader:
    """Return the header of a download."""
    fields = (f"{digest} {piece_bytes}".encode(), incarnation.encode(), parts)
    return StateHeader(*(new_hasher(field).digest(16) for field in fields))


def write_header(descriptor: int, header: StateHeader) -> None:
    """Write the header."""
    _write(descriptor, _HEADER.pack(*header), 0)


def write_entry(descriptor: int, piece: int, received: int) -> None:
    """Record the number of bytes received of a piece."""
    _write(descriptor, _ENTRY.pack(received), _HEADER.size + piece * _ENTRY.size)


def read_state(descriptor: int, pieces: int) -> tuple[StateHeader, list[int]]:
    """Return the header, and the bytes received of each piece. Whatever was never written reads as zeros."""
    size_bytes = _HEADER.size + pieces * _ENTRY.size
    content = os.pread(descriptor, size_bytes, 0).ljust(size_bytes, b"\0")
    entries = [received for (received,) in _ENTRY.iter_unpack(content[_HEADER.size :])]
    return StateHeader(*_HEADER.unpack_from(content)), entries


def _write(descriptor: int, content: bytes, offset: int) -> None:
    if os.pwrite(descriptor, content, offset) != len(content):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
