"""Resumable hashes produce the same digests as hashlib."""

import hashlib
from collections.abc import Callable

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from node.storage.hashing import ALGORITHMS, PlainHash, ResumableHash, RunningHash, new_hash, restore_hash
from tests.support.content import noise
from tests.support.seeds import examples


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_hashes_are_resumable_on_this_machine(algorithm: str) -> None:
    assert isinstance(new_hash(algorithm), ResumableHash)


@pytest.mark.parametrize("make", [new_hash, PlainHash])
@settings(max_examples=examples(50))
@given(algorithm=st.sampled_from(ALGORITHMS), chunks=st.lists(st.binary(max_size=300), max_size=6))
def test_digest_matches_hashlib_after_every_chunk(
    make: Callable[[str], RunningHash], algorithm: str, chunks: list[bytes]
) -> None:
    running, expected = make(algorithm), hashlib.new(algorithm)
    for chunk in chunks:
        running.update(chunk)
        expected.update(chunk)
        assert running.hexdigest() == expected.hexdigest()
    assert running.algorithm == algorithm


@settings(max_examples=examples(100))
@given(algorithm=st.sampled_from(ALGORITHMS), cut=st.integers(0, 1000), size=st.integers(0, 1000))
def test_restored_hash_continues_from_the_saved_state(algorithm: str, cut: int, size: int) -> None:
    content = noise(cut + size)
    first = new_hash(algorithm)
    first.update(content[:cut])
    state = first.state()
    first.update(b"later updates do not change the saved state")
    second = restore_hash(algorithm, state, cut)
    assert second is not None
    second.update(content[cut:])
    assert second.hexdigest() == hashlib.new(algorithm, content).hexdigest()


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_invalid_hash_states_are_rejected(algorithm: str) -> None:
    running = new_hash(algorithm)
    running.update(noise(100))
    state = running.state()
    assert state is not None
    for damaged, size in ((state, 99), (state, 100 + 2**61), (state[:-1], 100), (state + b"\0", 100), (b"", 0)):
        assert restore_hash(algorithm, damaged, size) is None
    invalid_block_offset = bytearray(state)
    invalid_block_offset[-8:-4] = (4096).to_bytes(4, "little")
    assert restore_hash(algorithm, bytes(invalid_block_offset), 100) is None
    assert restore_hash(algorithm, None, 0) is None
    assert restore_hash("md5", state, 100) is None


def test_plain_hash_has_no_saved_state() -> None:
    assert PlainHash("sha256").state() is None
