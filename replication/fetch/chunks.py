"""Divides blobs into content-defined chunks, and finds the ranges that two blobs share.

FastCDC chooses the boundaries from the content, so an insertion changes only the chunks around it. A chunk list has one
record for each chunk: its length, and the first bytes of its BLAKE3 digest. The digests are short because they only
propose matches. The part digests or the blob's digest verify the result.
"""

import asyncio
import math
import struct
from bisect import bisect_right
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from typing import NamedTuple

from consensus.model.parts import new_hasher
from replication.peers.messages import MAX_AVERAGE_CHUNK_BYTES, MIN_AVERAGE_CHUNK_BYTES
from replication.stores import BlobReader

TARGET_CHUNKS = 1 << 16  # A blob that would have more chunks gets larger ones.
READ_BYTES = 1024 * 1024  # For one job in a thread. A gateway would map new memory for each larger buffer.
MIN_MATCH_BYTES = 2 * 1024  # A shorter match is not worth another range in a request.

_DIGEST_BYTES = 8
RECORD = struct.Struct(f">I{_DIGEST_BYTES}s")


def average_chunk_bytes(size_bytes: int) -> int:
    """Return the average chunk size for a blob, a power of two. Small chunks match more, but lengthen the list."""
    wanted_bytes = 1 << max(math.isqrt(size_bytes) // 4, size_bytes // TARGET_CHUNKS).bit_length()
    return min(max(wanted_bytes, MIN_AVERAGE_CHUNK_BYTES), MAX_AVERAGE_CHUNK_BYTES)


def max_list_bytes(ranges: Iterable[range], average_bytes: int) -> int:
    """Return the size that the chunk list of these ranges cannot exceed."""
    return sum(len(span) // (average_bytes // 2) + 1 for span in ranges) * RECORD.size


def listed_bytes(chunk_list: bytes) -> int:
    """Return the total length of the chunks in a list."""
    return sum(length for length, _ in RECORD.iter_unpack(chunk_list))


class Chunker:
    """Computes chunk lists outside the event loop. All callers take turns, so it uses at most one core."""

    def __init__(self) -> None:
        self._turn = asyncio.Lock()

    async def list_chunks(self, reader: BlobReader, span: range, average_bytes: int) -> AsyncIterator[bytes]:
        """Yield the chunk list of a range of the blob, a few records at a time. Raises StoreError."""
        reader.expect(span.stop)

        read_bytes = max(READ_BYTES, 4 * average_bytes)
        offset = span.start
        rest = b""
        while offset < span.stop:
            block = await reader.read(offset, min(read_bytes, span.stop - offset))
            offset += len(block)
            async with self._turn:
                records, rest = await asyncio.to_thread(_cut, rest, block, average_bytes, offset == span.stop)
            yield records

    async def match(self, chunk_list: bytes, base_list: bytes) -> Matches:
        """Return the ranges of a blob that a base has too, given the chunk lists of both."""
        async with self._turn:
            return await asyncio.to_thread(_match, chunk_list, base_list)


def _cut(rest: bytes, block: bytes, average_bytes: int, is_last: bool) -> tuple[bytes, bytes]:
    """Return the records of the complete chunks, and the bytes of the last chunk, which the next block may extend."""
    from pyfastcdc import FastCDC  # The client does not install it.

    fast_cdc = FastCDC(average_bytes, min_size=average_bytes // 2, max_size=average_bytes * 4)
    chunks = [chunk.data for chunk in fast_cdc.cut_buf(rest + block)]
    rest = b"" if is_last else bytes(chunks.pop())
    records = [RECORD.pack(len(chunk), new_hasher(chunk).digest(_DIGEST_BYTES)) for chunk in chunks]
    return b"".join(records), rest


class Match(NamedTuple):
    """The bytes from `start` to `stop` (exclusive) of a blob, which the base has at `base_start`."""

    start: int
    stop: int
    base_start: int

    @property
    def base_stop(self) -> int:
        """The end (exclusive) of the bytes in the base."""
        return self.base_start + self.stop - self.start


class Matches:
    """The ranges of a blob that a base has too, in order. The other ranges are its gaps. Does no I/O."""

    def __init__(self, matches: Sequence[Match] = ()) -> None:
        self._matches = matches
        self.total_bytes = sum(match.stop - match.start for match in matches)

    def within(self, start: int, stop: int) -> Iterator[Match]:
        """Yield the matches between two offsets, cut off at those offsets."""
        first = bisect_right(self._matches, start, key=lambda match: match.stop)
        for index in range(first, len(self._matches)):
            match = self._matches[index]
            if match.start >= stop:
                return
            skipped_bytes = max(0, start - match.start)
            yield Match(match.start + skipped_bytes, min(match.stop, stop), match.base_start + skipped_bytes)

    def gaps(self, start: int, stop: int) -> Iterator[range]:
        """Yield the gaps between two offsets."""
        for match in self.within(start, stop):
            if start < match.start:
                yield range(start, match.start)
            start = match.stop
        if start < stop:
            yield range(start, stop)

    def gap_bytes(self, start: int, stop: int) -> int:
        """Return how many of the bytes between two offsets the base lacks."""
        return sum(map(len, self.gaps(start, stop)))

    def stop_after(self, start: int, max_stop: int, gap_bytes: int) -> int:
        """Return the end of the longest range from `start` of which the base lacks at most `gap_bytes`."""
        for gap in self.gaps(start, max_stop):
            if len(gap) > gap_bytes:
                return gap.start + gap_bytes
            gap_bytes -= len(gap)
        return max_stop


def _located(chunk_list: bytes) -> Iterator[tuple[int, tuple[int, bytes]]]:
    """Yield the offset and the record of each chunk."""
    offset = 0
    for length, digest in RECORD.iter_unpack(chunk_list):
        yield offset, (length, digest)
        offset += length


def _match(chunk_list: bytes, base_list: bytes) -> Matches:
    base_records = dict(_located(base_list))
    base_offsets = {record: offset for offset, record in reversed(base_records.items())}

    matches: list[Match] = []
    for start, record in _located(chunk_list):
        stop = start + record[0]
        last = matches[-1] if matches else None
        if last and last.stop == start and base_records.get(last.base_stop) == record:
            matches[-1] = Match(last.start, stop, last.base_start)
        elif record in base_offsets:
            matches.append(Match(start, stop, base_offsets[record]))
    return Matches([match for match in matches if match.stop - match.start >= MIN_MATCH_BYTES])
