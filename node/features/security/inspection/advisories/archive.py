"""A zip reader whose memory does not grow with the number of entries (PKWARE's APPNOTE.TXT, sections 4.3 and 4.5.3).

zipfile keeps an object for each entry, which takes a gigabyte for the largest OSV export.
"""

import os
import struct
import zlib
from collections.abc import Iterator
from typing import IO, Any, NamedTuple
from zipfile import ZIP_DEFLATED, ZIP_STORED

_MAX_COMMENT_BYTES = 0xFFFF
_IN_ZIP64_FIELD = 0xFFFF_FFFF
_ZIP64_FIELD_ID = 1
_DAMAGED = "the zip file is damaged or incomplete"


class _Header(NamedTuple):
    """The signature of a header, and the layout of the fields after it."""

    signature: bytes
    fields: struct.Struct

    @property
    def size_bytes(self) -> int:
        return len(self.signature) + self.fields.size

    def read(self, file: IO[bytes], offset: int) -> tuple[Any, ...]:
        file.seek(offset)
        content = file.read(self.size_bytes)
        if len(content) < self.size_bytes or not content.startswith(self.signature):
            raise ValueError(_DAMAGED)
        return self.fields.unpack_from(content, len(self.signature))


_END = _Header(b"PK\5\6", struct.Struct("<8x2I2x"))  # The size and the offset of the central directory.
_ZIP64_LOCATOR = _Header(b"PK\6\7", struct.Struct("<4xQ4x"))  # The offset of _ZIP64_END.
_ZIP64_END = _Header(b"PK\6\6", struct.Struct("<36x2Q"))  # As _END.
_CENTRAL = _Header(b"PK\1\2", struct.Struct("<6xH4x3I3H8xI"))
_LOCAL = _Header(b"PK\3\4", struct.Struct("<22x2H"))  # The lengths of the name and of the extra fields.


class Entry(NamedTuple):
    """A file in the archive. `offset` is that of its local header."""

    method: int
    crc: int
    unpacked_bytes: int
    packed_bytes: int
    offset: int


def list_entries(file: IO[bytes]) -> Iterator[Entry]:
    """Yield the entries of the central directory. Raise ValueError if it is damaged."""
    size_bytes, position = _find_directory(file)
    end = position + size_bytes
    while position < end:
        method, crc, packed, unpacked, name_bytes, extra_bytes, comment_bytes, offset = _CENTRAL.read(file, position)
        numbers = [unpacked, packed, offset]
        if _IN_ZIP64_FIELD in numbers:
            numbers = _with_zip64_values(numbers, file.read(name_bytes + extra_bytes)[name_bytes:])

        yield Entry(method, crc, *numbers)
        position += _CENTRAL.size_bytes + name_bytes + extra_bytes + comment_bytes


def read_entry(file: IO[bytes], entry: Entry, max_bytes: int) -> bytes:
    """Return the content of an entry, or nothing if it is too large or has another method than stored or deflate.

    Raises:
        ValueError, zlib.error: the entry is damaged.
    """
    if entry.method not in (ZIP_STORED, ZIP_DEFLATED) or max(entry.unpacked_bytes, entry.packed_bytes) > max_bytes:
        return b""

    file.seek(sum(_LOCAL.read(file, entry.offset)), os.SEEK_CUR)
    content = file.read(entry.packed_bytes)
    if entry.method == ZIP_DEFLATED:
        content = zlib.decompressobj(-zlib.MAX_WBITS).decompress(content, entry.unpacked_bytes + 1)

    if len(content) != entry.unpacked_bytes or zlib.crc32(content) != entry.crc:
        raise ValueError(_DAMAGED)
    return content


def _find_directory(file: IO[bytes]) -> tuple[int, ...]:
    """Return the size and the offset of the central directory."""
    tail_offset = file.seek(max(0, file.seek(0, os.SEEK_END) - _END.size_bytes - _MAX_COMMENT_BYTES))
    found = file.read().rfind(_END.signature)
    if found < 0:
        raise ValueError(_DAMAGED)

    end_offset = tail_offset + found
    try:
        (zip64_offset,) = _ZIP64_LOCATOR.read(file, max(0, end_offset - _ZIP64_LOCATOR.size_bytes))
    except ValueError:
        return _END.read(file, end_offset)
    return _ZIP64_END.read(file, zip64_offset)


def _with_zip64_values(numbers: list[int], extra_fields: bytes) -> list[int]:
    """Replace each number that did not fit in its header with the next value of the Zip64 field."""
    try:
        field_id, size_bytes = struct.unpack_from("<2H", extra_fields)
        while field_id != _ZIP64_FIELD_ID:
            extra_fields = extra_fields[4 + size_bytes :]
            field_id, size_bytes = struct.unpack_from("<2H", extra_fields)
        values = iter(struct.unpack_from(f"<{numbers.count(_IN_ZIP64_FIELD)}Q", extra_fields, 4))
    except struct.error:
        raise ValueError(_DAMAGED) from None
    return [next(values) if number == _IN_ZIP64_FIELD else number for number in numbers]
