"""The `state` file in an upload's directory, which records what has been received.

The state file is authoritative. An upload without one, or whose data does not match it, is treated as lost: after a
power loss a file may have the right length but not the right content.

A fixed-size header is followed by the digests of the completed parts, and the header holds a checksum of them. If there
was no disk space for the part digests, they are recomputed from the data. The list of requests comes last, with a
checksum of its own.
"""

from __future__ import annotations

import errno
import os
import struct
import zlib
from dataclasses import dataclass, replace
from pathlib import Path

import msgpack

from consensus.errors import InvalidName
from consensus.model.names import Digest
from consensus.model.parts import MAX_PARTS, PART_DIGEST_BYTES, new_hasher
from replication.stores import MAX_RECEIVED_BODIES, ReceivedBody

_HEADER_BYTES = 1024  # Fits in one disk block, and is large enough for any field values.
_FORMAT = 2
_CHECKSUM_BYTES = 16
_BODIES_HEAD = struct.Struct("!II")  # The length and the CRC-32 of the items.
_BODY = struct.Struct("!QQ?")
_MAX_BODIES_BYTES = _BODIES_HEAD.size + MAX_RECEIVED_BODIES * _BODY.size
MAX_STATE_BYTES = _HEADER_BYTES + (MAX_PARTS + 1) * PART_DIGEST_BYTES + _MAX_BODIES_BYTES


@dataclass(frozen=True, slots=True)
class UploadState:
    """The progress of an upload: `offset` bytes were received, and their hash is `hexdigest`.

    `hash_state` lets processes of the same `incarnation` continue the hash. `digest` is set before the data moves into
    the store: if the data file is gone and the blob exists, the upload is committed. `parts` holds the digests of the
    completed parts, or None if they are unavailable. `bodies` lists the requests, and is empty if they are unknown.
    """

    incarnation: str
    algorithm: str
    offset: int
    hexdigest: str
    hash_state: bytes | None
    digest: Digest | None
    parts: bytes | None
    bodies: tuple[ReceivedBody, ...] = ()

    def encode(self) -> bytes:
        """Encode the state as a header of _HEADER_BYTES bytes, followed by the part digests and the requests.

        The header is a CRC-32 of its remaining bytes (4 bytes), the body length (2 bytes), the msgpack body and zero
        padding. Integers are big-endian.
        """
        digest = str(self.digest) if self.digest else None
        parts = self.parts or b""
        parts_summary = None if self.parts is None else (len(parts), _checksum(parts))
        fields = (self.incarnation, self.algorithm, self.offset, self.hexdigest, self.hash_state, digest, parts_summary)
        body: bytes = msgpack.packb((_FORMAT, *fields))
        rest = (len(body).to_bytes(2, "big") + body).ljust(_HEADER_BYTES - 4, b"\0")
        return zlib.crc32(rest).to_bytes(4, "big") + rest + parts + _encode_bodies(self.bodies)

    @classmethod
    def decode(cls, content: bytes) -> UploadState | None:
        """Decode a state file, or return None if `content` was not produced by `encode`."""
        rest = content[4:_HEADER_BYTES]
        trailer = content[_HEADER_BYTES:]
        if len(content) < _HEADER_BYTES or zlib.crc32(rest) != int.from_bytes(content[:4], "big"):
            return None
        body = rest[2 : 2 + int.from_bytes(rest[:2], "big")]
        try:
            version, incarnation, algorithm, offset, hexdigest, state, name, parts_summary = msgpack.unpackb(
                body, use_list=False
            )
            if version != _FORMAT:
                return None
            digest = Digest.parse(name) if name else None
            parts = trailer[: parts_summary[0]] if parts_summary else b""
            valid_parts = parts if parts_summary == (len(parts), _checksum(parts)) else None
            bodies = () if valid_parts is None else _decode_bodies(trailer[len(parts) :])
            return cls(incarnation, algorithm, offset, hexdigest, state, digest, valid_parts, bodies)
        except ValueError, TypeError, InvalidName, msgpack.UnpackException:
            return None

    def write(self, path: Path | str) -> None:
        """Overwrite the previous state in place, which still works when the disk has become full.

        The write is not durable, because uploads are not guaranteed to survive a power loss.

        Raises:
            OSError: the write failed.
        """
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o640)
        try:
            _write(descriptor, self.encode())
        except OSError:
            _write(descriptor, replace(self, parts=None).encode()[:_HEADER_BYTES])
        finally:
            os.close(descriptor)

    @classmethod
    def read(cls, path: Path | str) -> UploadState | None:
        """Read a state file, or return None if it is missing or unusable."""
        try:
            descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
            try:
                return cls.decode(os.read(descriptor, MAX_STATE_BYTES))
            finally:
                os.close(descriptor)
        except OSError:
            return None


def _encode_bodies(bodies: tuple[ReceivedBody, ...]) -> bytes:
    items = b"".join(_BODY.pack(*body) for body in bodies)
    return _BODIES_HEAD.pack(len(items), zlib.crc32(items)) + items


def _decode_bodies(content: bytes) -> tuple[ReceivedBody, ...]:
    length, checksum = _BODIES_HEAD.unpack_from(content.ljust(_BODIES_HEAD.size, b"\0"))
    items = content[_BODIES_HEAD.size :][:length]
    if len(items) % _BODY.size or zlib.crc32(items) != checksum:
        return ()
    return tuple(map(ReceivedBody._make, _BODY.iter_unpack(items)))


def _checksum(parts: bytes) -> bytes:
    return new_hasher(parts).digest(_CHECKSUM_BYTES)


def _write(descriptor: int, content: bytes) -> None:
    if os.pwrite(descriptor, content, 0) != len(content):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
