"""The format of a write-ahead log segment file, and the functions that read and truncate one.

    segment         segment header, then records without gaps; integers are little-endian
    segment header  magic (8 bytes), format version (u32), first index (u64), salt (u32), CRC-32 of these fields (u32)
    record          record header, payload
    record header   magic (4 bytes), payload length (u32), index (u64), durable (u64), payload CRC-32, header CRC-32

The CRC of a record header is seeded with the segment's random salt. As a result, neither blocks left over from a
deleted segment nor bytes that a client put in a payload can be mistaken for a record of this file.

`durable` is the length up to which the file had been synced when the record was written. It resolves a case that
checksums cannot. A bad record followed by a valid one may be a torn write (both were in one unsynced write, and the
disk kept only the second) or corruption of data that was already durable. It is corruption if and only if the `durable`
field of a later record lies beyond the start of the bad record.

Truncation is not atomic under power loss. The bytes after the new end may be zeroed before the file size changes (ext4
clears the rest of the block first), while later blocks stay intact. Such a hole looks like corruption. Each truncation
is therefore recorded first in the name of an empty marker file next to the segment, and the next process completes any
truncation for which it finds a marker.
"""

from __future__ import annotations

import os
import re
import struct
import zlib
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import BinaryIO

from consensus.errors import LogCorrupt
from consensus.log.port import MAX_PAYLOAD_BYTES
from consensus.system import disk

_MARKER_FORMAT = "{}-{}.truncate"
_MARKER_PATTERN = re.compile(r"(.*\.log)-([0-9]{1,19})\.truncate")


def write_truncate_marker(path: Path, end: int) -> Path:
    """Create a durable marker for truncating `path` to `end` bytes, and return the marker's path.

    Pass the marker to `remove_truncate_markers` once the truncation is durable.

    Raises:
        OSError: the marker could not be created or synced.
    """
    marker = path.with_name(_MARKER_FORMAT.format(path.name, end))
    marker.touch(0o600)
    disk.sync_directory(path.parent)
    return marker


def resume_truncations(directory: Path) -> Sequence[Path]:
    """Complete the truncation for each marker in the directory, and return the markers.

    The caller must sync the truncated files before it removes the markers. Unrelated files are ignored. A segment that
    no longer exists or is already shorter is left alone, so that a truncation never extends a file.

    Raises:
        OSError: the directory could not be listed, or a file could not be truncated.
    """
    markers = []
    for marker in sorted(directory.iterdir()):
        if match := _MARKER_PATTERN.fullmatch(marker.name):
            markers.append(marker)
            path = directory / match[1]
            end = int(match[2])
            if path.exists() and path.stat().st_size > end:
                os.truncate(path, end)
    return markers


def remove_truncate_markers(markers: Sequence[Path]) -> None:
    """Durably remove the markers of completed, synced truncations, so that they are never repeated.

    Raises:
        OSError: a marker could not be removed, or its directory could not be synced.
    """
    for path in markers:
        path.unlink()
    for directory in {path.parent for path in markers}:
        disk.sync_directory(directory)


VERSION = 1
MAX_ENTRY_BYTES = MAX_PAYLOAD_BYTES + 1024  # An engine may prefix the payload with its own header.

_HEADER_MAGIC = b"MRDNWAL\n"
_HEADER = struct.Struct("<8sIQII")
_RECORD_MAGIC = b"\xf5MR\xa9"
_RECORD = struct.Struct("<4sIQQII")
_SEARCH_BYTES = 1024 * 1024
_U32 = struct.Struct("<I")

HEADER_BYTES = _HEADER.size
RECORD_HEADER_BYTES = _RECORD.size  # The size of a record without its payload.

Record = tuple[int, int, bytes]  # (offset of the record in its file, index, payload)


def segment_name(first_index: int) -> str:
    """Return the file name of the segment that starts at `first_index`."""
    return f"{first_index:020d}.log"


def encode_header(first_index: int, salt: int) -> bytes:
    """Encode the header of a segment that starts at `first_index`."""
    body = _HEADER.pack(_HEADER_MAGIC, VERSION, first_index, salt, 0)[: -_U32.size]
    return body + _U32.pack(zlib.crc32(body))


def read_salt(file: BinaryIO, path: Path, first_index: int) -> int:
    """Read and validate the header of the segment that starts at `first_index`, and return its salt.

    A segment file gets its final name only after its header is synced, so a bad header is never a torn write.

    Raises:
        LogCorrupt: the header is corrupt, has another format version, or has another first index.
    """
    file.seek(0)
    content = file.read(HEADER_BYTES)
    body = content[: -_U32.size]
    checksum = content[-_U32.size :]
    if len(content) < HEADER_BYTES or _U32.pack(zlib.crc32(body)) != checksum:
        raise LogCorrupt(corruption_message(path, 0, "the segment header is corrupt"))

    magic, version, index, salt, _ = _HEADER.unpack(content)
    if magic != _HEADER_MAGIC or version != VERSION:
        raise LogCorrupt(f"{path}: not a log segment of format {VERSION}; it was written by another version")
    if index != first_index:
        raise LogCorrupt(
            corruption_message(path, 0, f"the header's first index, {index}, does not match the file name")
        )
    return int(salt)


def encode_record_header(index: int, payload: bytes, *, durable: int, salt: int) -> bytes:
    """Encode the record header that precedes `payload` in the file."""
    header = _RECORD.pack(_RECORD_MAGIC, len(payload), index, durable, zlib.crc32(payload), 0)[: -_U32.size]
    return header + _U32.pack(zlib.crc32(header, salt))


def read_records(file: BinaryIO, salt: int, offset: int) -> Iterator[Record]:
    """Yield the records from `offset` up to the end of the file or the first invalid record."""
    file.seek(offset)
    while (header := _parse_record_header(file.read(RECORD_HEADER_BYTES), salt)) is not None:
        length, index, _, checksum = header
        payload = file.read(length)
        if len(payload) != length or zlib.crc32(payload) != checksum:
            return
        yield offset, index, payload
        offset += RECORD_HEADER_BYTES + length


def find_corruption_evidence(file: BinaryIO, salt: int, bad_offset: int) -> int | None:
    """Return the offset of a later record which shows that the bad record had been synced.

    Return None if there is no such record. Everything from `bad_offset` on is then a single torn write, none of which
    was acknowledged.
    """
    position = bad_offset + 1
    while True:
        file.seek(position)
        window = file.read(_SEARCH_BYTES)
        match_offset = window.find(_RECORD_MAGIC)
        while match_offset >= 0 and match_offset + RECORD_HEADER_BYTES <= len(window):
            header = _parse_record_header(window[match_offset : match_offset + RECORD_HEADER_BYTES], salt)
            if header is not None and header[2] > bad_offset:
                return position + match_offset
            match_offset = window.find(_RECORD_MAGIC, match_offset + 1)
        if len(window) < _SEARCH_BYTES:
            return None
        position += len(window) - RECORD_HEADER_BYTES + 1


def corruption_message(path: Path, offset: int, problem: str) -> str:
    """Build the message of a LogCorrupt error: the location, the problem and the recovery steps."""
    return (
        f"the log is corrupt in {path}, offset {offset}: {problem}. Nothing was changed; do not edit or delete the "
        f"log's files. Check the disk's health and inspect the bytes (xxd -s {offset} -l 256 {path}). Then stop the "
        "node. On a cluster member, run `meridian admin rejoin`. On a standalone node, use `meridian backup "
        "restore`. See docs/how-to/recover-a-node.md."
    )


def _parse_record_header(content: bytes, salt: int) -> tuple[int, int, int, int] | None:
    """Return (payload length, index, durable, payload CRC), or None if the header is invalid."""
    if len(content) < RECORD_HEADER_BYTES:
        return None
    magic, length, index, durable, payload_checksum, checksum = _RECORD.unpack(content)
    if magic != _RECORD_MAGIC or length > MAX_ENTRY_BYTES or zlib.crc32(content[: -_U32.size], salt) != checksum:
        return None
    return length, index, durable, payload_checksum
