"""Tests for verifying a blob part by part, however its bytes are split into chunks."""

from __future__ import annotations

import hashlib

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from consensus.model import parts
from consensus.model.names import Digest
from consensus.model.parts import PartHasher, part_at, part_count, part_start
from replication.fetch.verify import PartDigests, Verifier
from tests.support.content import typed_digest
from tests.support.seeds import examples

SIZE = 200_000
CONTENT = hashlib.shake_128(b"proof").digest(SIZE)
DIGEST = typed_digest(CONTENT)


@pytest.fixture(autouse=True)
def small_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(parts, "PART_BYTES", 32 * 1024)
    monkeypatch.setattr(parts, "MIN_MULTIPART_BYTES", 1)


def part_digests() -> PartDigests:
    hasher = PartHasher()
    hasher.update(CONTENT)
    digests = PartDigests.for_blob(DIGEST, SIZE, hasher.digests(SIZE))
    assert digests
    return digests


@pytest.mark.usefixtures("small_parts")
def test_fixture_splits_blob_into_eight_parts() -> None:
    assert part_count(SIZE) == 8


@settings(max_examples=examples(60))
@given(
    st.integers(0, SIZE - 1),
    st.lists(st.integers(1, 50_000), min_size=1, max_size=20),
    st.none() | st.integers(0, SIZE - 1),
)
def test_corruption_is_detected_within_its_part(begin: int, lengths: list[int], corrupt_offset: int | None) -> None:
    content = bytearray(CONTENT)
    if corrupt_offset is not None:
        content[corrupt_offset] ^= 1
    start = part_start(part_at(begin))
    verifier = Verifier(part_digests(), start)
    for length in lengths:
        position = verifier.position
        is_valid = verifier.add(bytes(content[position : position + length]))
        reached = min(position + length, SIZE)
        assert start <= verifier.verified_end <= verifier.position <= reached
        if is_valid:
            assert verifier.position == reached
            assert verifier.verified_end == (SIZE if reached == SIZE else part_start(part_at(reached)))
        else:
            assert corrupt_offset is not None
            assert verifier.verified_end == verifier.position == part_start(part_at(corrupt_offset))
            assert reached > corrupt_offset
            content[corrupt_offset] ^= 1  # The next source sends correct data.
            corrupt_offset = None
        if corrupt_offset is not None and corrupt_offset >= start:
            assert verifier.verified_end <= part_start(part_at(corrupt_offset))


def test_small_blob_is_verified_as_single_part() -> None:
    small = CONTENT[: 32 * 1024]
    for algorithm in ("sha256", "sha512"):
        digest = Digest(algorithm, hashlib.new(algorithm, small).hexdigest())
        digests = PartDigests.for_blob(digest, len(small), b"")
        assert digests
        verifier = Verifier(digests, 0)
        assert verifier.add(small[:-1])
        assert not verifier.add(b"!")
        assert verifier.position == 0
        assert verifier.add(small)
        assert verifier.verified_end == len(small)
    assert PartDigests.for_blob(DIGEST, SIZE, b"") is None
