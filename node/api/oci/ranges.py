"""Byte ranges: Range for blob pulls (RFC 9110, section 14) and Content-Range for uploads (distribution-spec)."""

from __future__ import annotations

import re
from dataclasses import dataclass
from itertools import pairwise

from node.http.errors import LengthMismatch, MalformedRange, RangeUnsatisfiable
from node.registry.uploads import ChunkRange

MAX_RANGES = 1024  # This is also the most that podman requests at once.
MAX_BACKWARD_RANGES = 16  # Ranges that overlap or precede the previous one. Each can cost a request to S3 or a peer.

_RANGE = re.compile(r"([0-9]{1,30})\s*-\s*([0-9]{0,30})|-\s*([0-9]{1,30})", re.ASCII)
# The specification's `<first>-<last>`, optionally with the unit and the total length of RFC 9110, section 14.4.
_CONTENT_RANGE = re.compile(
    r"(?:bytes[\s=]*)?(?:([0-9]{1,18})\s*-\s*+(-1|[0-9]{0,18})|\*)(?:\s*/\s*(?:\*|[0-9]{1,18}))?",
    re.ASCII | re.IGNORECASE,
)
_INVALID_CONTENT_RANGE = "invalid Content-Range header: expected inclusive offsets <first>-<last>, such as 0-1023"


@dataclass(frozen=True, slots=True)
class ByteRange:
    """The half-open byte range from `start` to `stop`."""

    start: int
    stop: int


def parse_ranges(text: str, size_bytes: int) -> list[ByteRange]:
    """Parse a Range header into ranges of the blob (RFC 9110, section 14.2). Ranges outside the blob are left out.

    The ranges are neither sorted nor merged, because podman expects one part for each of them. An empty list means that
    the whole blob should be sent: it is empty, or the header is invalid, uses another unit, or would cost more.

    Raises:
        RangeUnsatisfiable: no range contains a byte of the blob.
    """
    unit, _, items = text.partition("=")
    if not size_bytes or unit.strip().lower() != "bytes" or items.count(",") >= MAX_RANGES:
        return []
    matches = [_RANGE.fullmatch(item) for item in map(str.strip, items.split(",")) if item]
    if not matches or not all(matches):
        return []

    ranges = []
    for first, last, suffix in (match.groups() for match in matches if match):
        start = max(size_bytes - int(suffix), 0) if suffix else int(first)
        stop = min(int(last) + 1, size_bytes) if last else size_bytes
        if start < stop:
            ranges.append(ByteRange(start, stop))
    if not ranges:
        raise RangeUnsatisfiable(size_bytes)

    backward = sum(second.start < first.stop for first, second in pairwise(ranges))
    is_excessive = backward > MAX_BACKWARD_RANGES or sum(part.stop - part.start for part in ranges) > size_bytes
    return [] if is_excessive else ranges


def parse_content_range(text: str | None, content_length: int | None) -> ChunkRange | None:
    """Parse an upload chunk's Content-Range, whose offsets are inclusive. Return None if it does not place any bytes.

    Raises:
        MalformedRange: the header is invalid.
        LengthMismatch: the length of the range differs from `content_length`.
    """
    if not text:
        return None
    match = _CONTENT_RANGE.fullmatch(text.strip())
    if match is None:
        raise MalformedRange(_INVALID_CONTENT_RANGE)

    first, last = match.groups()
    if not last:  # `<first>-` ends where the body ends, and `bytes */<total>` has no offsets.
        return ChunkRange(int(first), content_length) if first and content_length is not None else None

    span = ChunkRange(int(first), int(last) - int(first) + 1)
    if not content_length and span.length == 0:  # An empty chunk, such as `0--1`.
        return span
    if content_length == 0 and span == ChunkRange(0, 1):  # `0-0` also stands for zero bytes, as in Range.
        return None
    if span.length <= 0:
        raise MalformedRange(_INVALID_CONTENT_RANGE)
    if content_length is not None and content_length != span.length:
        raise LengthMismatch(f"Content-Range covers {span.length} bytes, but Content-Length is {content_length}")
    return span
