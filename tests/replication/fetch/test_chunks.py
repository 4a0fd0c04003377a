"""Chunk lists, and the matches between two of them."""

from __future__ import annotations

from dataclasses import dataclass, field

import pytest

from replication.fetch import chunks
from replication.fetch.chunks import Chunker, Match, Matches
from replication.fetch.delta import MAX_BLOB_BYTES
from tests.support.content import MIB, noise

AVERAGE = 2048
BASE = noise(MIB)
MATCHES = Matches([Match(10, 20, 100), Match(30, 40, 0)])


@dataclass
class MemoryReader:
    content: bytes
    read_ahead_stop: int = 0
    lengths: list[int] = field(default_factory=list)

    def expect(self, stop: int) -> None:
        self.read_ahead_stop = stop

    async def read(self, offset: int, length: int) -> bytes:
        self.lengths.append(length)
        return self.content[offset : offset + length]


async def chunk_list(reader: MemoryReader) -> bytes:
    listing = Chunker().list_chunks(reader, range(len(reader.content)), AVERAGE)
    return b"".join([records async for records in listing])


async def test_list_is_read_in_blocks_that_do_not_change_it(monkeypatch: pytest.MonkeyPatch) -> None:
    expected = await chunk_list(MemoryReader(BASE))
    monkeypatch.setattr(chunks, "READ_BYTES", 50_001)
    reader = MemoryReader(BASE)

    assert await chunk_list(reader) == expected
    assert (max(reader.lengths), reader.read_ahead_stop) == (50_001, MIB)
    assert chunks.listed_bytes(expected) == MIB
    assert len(expected) <= chunks.max_list_bytes([range(MIB)], AVERAGE)


@pytest.mark.parametrize(
    ("base", "blob", "max_matches"),
    [
        (BASE, b"a longer header" + BASE, 1),
        (BASE, BASE[:500_000] + BASE[600_000:], 2),
        (BASE, BASE[500_000:] + BASE[:500_000], 2),
        (bytes(MIB) + BASE, bytes(MIB) + BASE + b"end", 1),
    ],
    ids=["insertion", "deletion", "move", "repeated chunks"],
)
async def test_few_matches_cover_all_but_the_changed_chunks(base: bytes, blob: bytes, max_matches: int) -> None:
    matches = await Chunker().match(await chunk_list(MemoryReader(blob)), await chunk_list(MemoryReader(base)))

    found = list(matches.within(0, len(blob)))
    assert len(found) <= max_matches
    assert all(blob[match.start : match.stop] == base[match.base_start : match.base_stop] for match in found)
    assert matches.gap_bytes(0, len(blob)) == len(blob) - matches.total_bytes < 16 * AVERAGE


def test_matches_and_gaps_are_cut_off_at_a_range() -> None:
    assert list(MATCHES.within(15, 35)) == [Match(15, 20, 105), Match(30, 35, 0)]
    assert list(MATCHES.within(20, 30)) == []
    assert list(MATCHES.gaps(5, 45)) == [range(5, 10), range(20, 30), range(40, 45)]


@pytest.mark.parametrize(
    ("start", "gap_bytes", "stop"), [(0, 4, 4), (0, 10, 20), (0, 11, 21), (12, 0, 20), (0, 99, 50)]
)
def test_slice_extends_over_the_matches_between_its_gaps(start: int, gap_bytes: int, stop: int) -> None:
    assert MATCHES.stop_after(start, 50, gap_bytes) == stop


@pytest.mark.parametrize("size_bytes", [5 * MIB, 10**9, 100 * 10**9, MAX_BLOB_BYTES])
def test_list_of_any_blob_takes_a_few_megabytes(size_bytes: int) -> None:
    assert chunks.max_list_bytes([range(size_bytes)], chunks.average_chunk_bytes(size_bytes)) < 7 * MIB
