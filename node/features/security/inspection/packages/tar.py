"""A tar parser that finds the same entries as Go's archive/tar, which all container runtimes use.

Python's tarfile finds other entries in some archives, which would let a layer hide files from the scan. For example, it
applies global pax headers, prefers the first of two extended headers, and takes a damaged header for the end marker.
This parser does not check the fields that it does not need, so it accepts some archives that Go rejects.
"""

import re
from collections.abc import Callable, Iterator
from typing import NamedTuple

from node.features.security.inspection.sandbox import InspectionFailed
from node.units import format_size

BLOCK_BYTES = 512
CHUNK_BYTES = 256 * 1024
MAX_HEADER_BYTES = 1024**2  # Of one extended header or sparse map, as in Go.
MAX_EXTENDED_HEADERS = 1000  # Of one entry.

FILE = b"0"
HARD_LINK = b"1"
SYMLINK = b"2"
DIRECTORY = b"5"
GLOBAL_HEADER = b"g"
_PAX_HEADER = b"x"
_LONG_NAME = b"L"
_LONG_LINK = b"K"
_OLD_SPARSE_FILE = b"S"
_OLD_FILE = b"\0"
_WITHOUT_CONTENT = b"123456"  # Links, devices, directories and pipes. Their size field is ignored.

_ZERO_BLOCK = bytes(BLOCK_BYTES)
_GNU_MAGIC = b"ustar  \0"
_PAX_LENGTH = re.compile(rb"(\+?\d+) ")

Read = Callable[[int], bytes]  # It returns fewer bytes than requested only at the end of the data.


class TarEntry(NamedTuple):
    """An entry with its extended headers applied. `chunks` yields its content until the next entry is requested."""

    type: bytes
    name: bytes
    target: bytes
    mode: int
    size_bytes: int
    pax: dict[bytes, bytes]
    chunks: Iterator[bytes]
    is_sparse: bool = False


def read_entries(read: Read) -> Iterator[TarEntry]:
    """Yield the entries up to the end marker or the end of the data. Raises ValueError or EOFError for damage."""
    extended: dict[bytes, bytes] = {}  # By type. A later header replaces an earlier one of its type.
    extended_count = 0
    while block := _read_header(read):
        kind = block[156:157]
        if kind in (_PAX_HEADER, _LONG_NAME, _LONG_LINK, GLOBAL_HEADER):
            data = _Data(read, _number(block[124:136]))
            _check_header_size(data.remaining)
            extended[kind] = data.take(data.remaining)
            extended_count += 1
            if extended_count > MAX_EXTENDED_HEADERS:
                raise ValueError("invalid header")

            if kind != GLOBAL_HEADER:
                data.skip_rest()
                continue
            pax = _parse_pax(extended[kind])
            entry = TarEntry(kind, pax.get(b"path") or _name(block), b"", 0, 0, pax, iter(()))
        else:
            entry, data = _read_entry(read, block, extended)

        yield entry
        data.skip_rest()
        extended = {}
        extended_count = 0


def is_header(block: bytes) -> bool:
    """Return whether a block has the checksum of a tar header. Some old programs added up signed bytes."""
    try:
        checksum = _number(block[148:156])
    except ValueError:
        return False

    summed = block[:148] + b" " * 8 + block[156:]
    unsigned = sum(summed)
    return checksum == unsigned or checksum == unsigned - 256 * sum(byte >= 128 for byte in summed)


class _Data:
    """The bytes that follow a header."""

    def __init__(self, read: Read, size_bytes: int) -> None:
        if size_bytes < 0:
            raise ValueError("invalid header")
        self.remaining = size_bytes
        self._padding = -size_bytes % BLOCK_BYTES
        self._read = read

    def take(self, size_bytes: int) -> bytes:
        if size_bytes > self.remaining:
            raise ValueError("invalid sparse file")
        self.remaining -= size_bytes
        return _read_exactly(self._read, size_bytes)

    def chunks(self, size_bytes: int) -> Iterator[bytes]:
        for start in range(0, size_bytes, CHUNK_BYTES):
            yield self.take(min(CHUNK_BYTES, size_bytes - start))

    def skip_rest(self) -> None:
        while self.remaining:
            self.take(min(CHUNK_BYTES, self.remaining))
        self._read(self._padding)  # Some tools omit the last padding.


def _read_header(read: Read) -> bytes:
    """Return the next header, or no bytes at the end of the archive."""
    block = read(BLOCK_BYTES)
    if block == _ZERO_BLOCK:
        if any(read(BLOCK_BYTES)):
            raise ValueError("invalid header")
        return b""

    if 0 < len(block) < BLOCK_BYTES:
        raise EOFError("the data ends too early")
    if block and not is_header(block):
        raise ValueError("invalid header")
    return block


def _read_entry(read: Read, block: bytes, extended: dict[bytes, bytes]) -> tuple[TarEntry, _Data]:
    pax = _parse_pax(extended.get(_PAX_HEADER, b""))
    name = _string(extended.get(_LONG_NAME, b"")) or pax.get(b"path") or _name(block)
    target = _string(extended.get(_LONG_LINK, b"")) or pax.get(b"linkpath") or _string(block[157:257])
    mode = _number(block[100:108])
    size_bytes = int(pax.get(b"size") or _number(block[124:136]))

    kind = block[156:157]
    if kind == _OLD_FILE:
        kind = DIRECTORY if name.endswith(b"/") else FILE
    if kind in _WITHOUT_CONTENT:
        size_bytes = 0
    data = _Data(read, size_bytes)

    if kind == _OLD_SPARSE_FILE:
        sparse_map = _read_old_sparse_map(read, block)
        size_bytes = _number(block[483:495])
    else:
        pax_map = _read_pax_sparse_map(pax, data)
        if pax_map is None:
            return TarEntry(kind, name, target, mode, size_bytes, pax, data.chunks(size_bytes)), data
        sparse_map = pax_map
        name = pax.get(b"GNU.sparse.name") or name
        size_bytes = int(pax.get(b"GNU.sparse.size") or pax.get(b"GNU.sparse.realsize") or size_bytes)

    bounds = _sparse_bounds(sparse_map, size_bytes)
    kind = FILE if kind == _OLD_SPARSE_FILE else kind
    return TarEntry(kind, name, target, mode, size_bytes, pax, _sparse_chunks(data, bounds), is_sparse=True), data


def _name(block: bytes) -> bytes:
    prefix = b""
    if block[257:263] == b"ustar\0":
        is_star_format = block[508:] == b"tar\0"
        prefix = _string(block[345:476] if is_star_format else block[345:500])
    elif block[257:265] == _GNU_MAGIC and not _has_gnu_times(block) and _string(block[345:500]).isascii():
        prefix = _string(block[345:500])  # Before version 1.8, Go wrote a prefix over the times of the GNU format.

    name = _string(block[:100])
    return prefix + b"/" + name if prefix else name


def _has_gnu_times(block: bytes) -> bool:
    try:
        for field in (block[345:357], block[357:369]):
            if field[0]:
                _number(field)
    except ValueError:
        return False
    return True


def _parse_pax(text: bytes) -> dict[bytes, bytes]:
    """Parse records of the form "LENGTH KEY=VALUE\\n". The sparse format 0.0 is converted to 0.1."""
    records = {}
    sparse_map = []
    start = 0
    while start < len(text):
        length = _PAX_LENGTH.match(text, start)
        if length is None:
            raise ValueError("invalid pax header")
        end = start + int(length[1])
        key, equals, value = text[length.end() : end].partition(b"=")
        if end > len(text) or not equals or not value.endswith(b"\n"):
            raise ValueError("invalid pax header")

        if key in (b"GNU.sparse.offset", b"GNU.sparse.numbytes"):
            sparse_map.append(value[:-1])
        else:
            records[key] = value[:-1]
        start = end

    if sparse_map:
        records[b"GNU.sparse.map"] = b",".join(sparse_map)
    return records


def _read_pax_sparse_map(pax: dict[bytes, bytes], data: _Data) -> list[int] | None:
    """Return the offset and the length of each stored part in turn, or None if the file is not sparse."""
    version = (pax.get(b"GNU.sparse.major", b""), pax.get(b"GNU.sparse.minor", b""))
    text = pax.get(b"GNU.sparse.map", b"")
    if version in ((b"0", b"0"), (b"0", b"1")) or (text and not any(version)):
        return [int(number) for number in text.split(b",")] if text else []
    if version != (b"1", b"0"):
        return None

    # In version 1.0, the content starts with lines that have the number of parts, and then the map.
    lines = bytearray()
    found = 0
    needed = 1
    while found < needed:
        block = data.take(BLOCK_BYTES)
        lines += block
        _check_header_size(len(lines))
        if not found and b"\n" in block:
            needed += 2 * int(lines.partition(b"\n")[0])
        found += block.count(b"\n")
    return [int(line) for line in lines.split(b"\n")[1:needed]]


def _read_old_sparse_map(read: Read, header: bytes) -> list[int]:
    sparse_map = []
    table = header[386:483]  # Pairs of numbers, and one byte that is set if another table follows.
    while True:
        for start in range(0, len(table) - 1, 24):
            if not table[start]:
                break
            sparse_map += [_number(table[start : start + 12]), _number(table[start + 12 : start + 24])]
        if not table[-1]:
            return sparse_map
        _check_header_size(12 * len(sparse_map))
        table = _read_exactly(read, BLOCK_BYTES)[:505]


def _sparse_bounds(sparse_map: list[int], size_bytes: int) -> list[int]:
    """Return the offsets at which holes and stored parts end in turn. The first and the last end a hole."""
    bounds = []
    for offset, length in zip(sparse_map[::2], sparse_map[1::2], strict=True):
        bounds += [offset, offset + length]
    bounds.append(size_bytes)
    if bounds[0] < 0 or bounds != sorted(bounds):
        raise ValueError("invalid sparse file")
    return bounds


def _sparse_chunks(data: _Data, bounds: list[int]) -> Iterator[bytes]:
    position = 0
    for number, end in enumerate(bounds):
        if number % 2:
            yield from data.chunks(end - position)
        else:
            yield from (bytes(min(CHUNK_BYTES, end - start)) for start in range(position, end, CHUNK_BYTES))
        position = end


def _number(field: bytes) -> int:
    """Parse an octal number, or a binary one if the first bit is set."""
    if field[:1] >= b"\x80":
        is_negative = field[0] & 0x40
        first = field[0] if is_negative else field[0] & 0x7F
        number = int.from_bytes(bytes([first]) + field[1:], signed=True)
        if not -(2**63) <= number < 2**63:
            raise ValueError("invalid header")
        return number

    digits = _string(field.strip(b" \0"))
    if digits.strip(b"01234567"):
        raise ValueError("invalid header")
    return int(digits or b"0", 8)


def _string(field: bytes) -> bytes:
    return field.partition(b"\0")[0]


def _read_exactly(read: Read, size_bytes: int) -> bytes:
    data = read(size_bytes)
    if len(data) < size_bytes:
        raise EOFError("the data ends too early")
    return data


def _check_header_size(size_bytes: int) -> None:
    if size_bytes > MAX_HEADER_BYTES:
        raise InspectionFailed(f"the layer has a tar header of more than {format_size(MAX_HEADER_BYTES)}")
