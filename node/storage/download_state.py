"""The `state` file in a download's directory, which records how many bytes of each piece are received.

The file is updated in place after the data is written, and is not synced. A part that failed verification is never
recorded as received. Processes of the same incarnation of the node can trust the file as it is. Later incarnations
trust it only as far as the part digests confirm the data.
"""

from __future__ import annotations

import errno
import os
import struct
import zlib
from dataclasses import dataclass

import msgpack

from consensus.errors import InvalidName
from consensus.model.names import Digest
from consensus.model.parts import new_hasher

HEADER_BYTES = 512
_FORMAT = 2
_ENTRY = struct.Struct(">I")  # The number of bytes received of one piece.


@dataclass(frozen=True, slots=True)
class DownloadStateHeader:
    """The header of the state file, which identifies the download.

    `incarnation` is that of the processes that wrote the entries. `parts_checksum` identifies the part digests against
    which the entries were verified.
    """

    digest: Digest
    size_bytes: int
    piece_bytes: int
    incarnation: str
    parts_checksum: bytes

    def encode(self) -> bytes:
        """Encode the header as exactly HEADER_BYTES bytes.

        The layout is a CRC-32 of the remaining bytes (4 bytes), the body length (2 bytes), the msgpack body and zero
        padding. Integers are big-endian.
        """
        fields = (str(self.digest), self.size_bytes, self.piece_bytes, self.incarnation, self.parts_checksum)
        body: bytes = msgpack.packb((_FORMAT, *fields))
        rest = (len(body).to_bytes(2, "big") + body).ljust(HEADER_BYTES - 4, b"\0")
        return zlib.crc32(rest).to_bytes(4, "big") + rest

    @classmethod
    def decode(cls, content: bytes) -> DownloadStateHeader | None:
        """Decode a header, or return None if `content` was not produced by `encode`."""
        rest = content[4:]
        if len(content) != HEADER_BYTES or zlib.crc32(rest) != int.from_bytes(content[:4], "big"):
            return None
        body = rest[2 : 2 + int.from_bytes(rest[:2], "big")]
        try:
            version, name, *fields = msgpack.unpackb(body, use_list=False)
            return cls(Digest.parse(name), *fields) if version == _FORMAT else None
        except ValueError, TypeError, InvalidName, msgpack.UnpackException:
            return None


def checksum_parts(parts: bytes) -> bytes:
    """Return a checksum that identifies a list of part digests."""
    return new_hasher(parts).digest(16)


def write_entry(descriptor: int, piece: int, received: int) -> None:
    """Record the number of bytes received of a piece.

    Raises:
        OSError: the write failed.
    """
    entry = _ENTRY.pack(received)
    if os.pwrite(descriptor, entry, HEADER_BYTES + piece * _ENTRY.size) != _ENTRY.size:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def read_entries(descriptor: int, count: int) -> list[int]:
    """Return the number of bytes received of each piece. An entry that was never written reads as 0.

    Raises:
        OSError: the read failed.
    """
    content = os.pread(descriptor, count * _ENTRY.size, HEADER_BYTES).ljust(count * _ENTRY.size, b"\0")
    return [received for (received,) in _ENTRY.iter_unpack(content)]
