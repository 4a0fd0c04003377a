"""Tests for the boundaries of a blob's parts and for computing their digests incrementally."""

from __future__ import annotations

import hashlib
import itertools

import pytest
from blake3 import blake3
from hypothesis import given, settings
from hypothesis import strategies as st

from consensus.model import parts
from consensus.model.parts import (
    FIRST_PART_BYTES,
    MAX_PARTS,
    MIN_MULTIPART_BYTES,
    PART_BYTES,
    PART_DIGEST_BYTES,
    PartHasher,
    part_at,
    part_count,
    part_start,
    part_stop,
    valid_part_digests,
)
from tests.support.seeds import examples

KIB = 1024
NOISE = hashlib.shake_128(b"parts").digest(2 * PART_BYTES + 3 * KIB)
EDGES = [0, 1, *(edge + by for part in range(11) for edge in [part_stop(part)] for by in (-1, 0, 1))]
OFFSETS = st.sampled_from([edge for edge in EDGES if edge <= len(NOISE)]) | st.integers(0, len(NOISE))


def expected(content: bytes) -> bytes:
    bounds = [0, *(part_stop(part) for part in range(part_count(len(content))))]
    pieces = [content[start:stop] for start, stop in itertools.pairwise(bounds)]
    return b"".join(blake3(piece).digest(PART_DIGEST_BYTES) for piece in pieces)


def test_part_sizes_double_up_to_the_maximum() -> None:
    stops = [part_stop(part) // KIB for part in range(12)]
    assert stops == [16, 32, 64, 128, 256, 512, 1024, 2048, 4096, 8192, 12288, 16384]
    assert PART_BYTES % FIRST_PART_BYTES == 0


@given(st.integers(0, 2**42))
def test_every_byte_belongs_to_exactly_one_part(offset: int) -> None:
    part = part_at(offset)
    assert part_start(part) <= offset < part_stop(part)
    assert part == 0 or part_start(part) == part_stop(part - 1)
    # A part never crosses a multiple of PART_BYTES, so it lies within one piece of a transfer.
    assert part_start(part) // PART_BYTES == (part_stop(part) - 1) // PART_BYTES


@given(st.integers(0, 2**42))
def test_digest_count_must_match_part_count(size: int) -> None:
    count = part_count(size)
    if MIN_MULTIPART_BYTES <= size <= part_stop(MAX_PARTS - 1):
        assert part_start(count - 1) < size <= part_stop(count - 1)
    else:
        assert count == 0
    assert valid_part_digests(b"", size)
    assert valid_part_digests(bytes(count * PART_DIGEST_BYTES), size)
    assert not valid_part_digests(bytes(count * PART_DIGEST_BYTES + 1), size)
    assert not valid_part_digests(bytes((count + 1) * PART_DIGEST_BYTES), size)


@settings(max_examples=examples(40))
@given(OFFSETS, st.lists(OFFSETS, max_size=5))
def test_digests_are_independent_of_write_boundaries(size: int, cuts: list[int]) -> None:
    content, hasher = NOISE[:size], PartHasher()
    bounds = [0, *sorted(min(cut, size) for cut in cuts), size]
    for start, stop in itertools.pairwise(bounds):
        hasher.update(content[start:stop])
        assert hasher.offset == stop
        for known in (hasher.finished, hasher.digests(stop)):  # Simulate a resumed upload.
            resumed = PartHasher.resume(known, stop)
            if resumed is None:
                assert not known
            else:
                assert resumed.offset <= stop
                resumed.update(content[resumed.offset : stop])
                assert resumed.digests(stop) == hasher.digests(stop)
        assert hasher.digests(stop) == expected(content[:stop])
    assert valid_part_digests(hasher.digests(size), size)


def test_blob_with_too_many_parts_has_no_part_digests(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(parts, "MAX_PARTS", 8)
    hasher = PartHasher()
    hasher.update(NOISE[: part_stop(7)])
    assert hasher.digests(part_stop(7)) == expected(NOISE[: part_stop(7)]) != b""
    hasher.update(NOISE[part_stop(7) :])
    assert hasher.digests(len(NOISE)) == b""
    assert hasher.full
    resumed = PartHasher.resume(hasher.finished, len(NOISE))
    assert resumed
    assert resumed.full
