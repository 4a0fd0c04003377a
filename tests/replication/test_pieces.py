"""Tests for tracking the received and verified bytes of each piece of a blob."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from consensus.model.parts import PART_BYTES
from replication.pieces import MAX_PIECES, Pieces, piece_size_for

TIB = 1024**4


@given(st.integers(0, 2**50))
def test_piece_size_keeps_piece_count_within_limit(size: int) -> None:
    assert Pieces(min(size, TIB), piece_size_for(size)).count <= MAX_PIECES
    assert piece_size_for(size) % PART_BYTES == 0


@given(st.integers(0, 400), st.integers(1, 50), st.data())
def test_received_ranges_match_byte_map_model(size: int, piece_bytes: int, data: st.DataObject) -> None:
    pieces, byte_map = Pieces(size, piece_bytes), bytearray(size)
    for _ in range(data.draw(st.integers(0, 30)) if size else 0):
        piece = data.draw(st.integers(0, pieces.count - 1))
        start = pieces.received_end(piece)
        count = data.draw(st.integers(0, pieces.stop(piece) - start))
        pieces.add(piece, count)
        byte_map[start : start + count] = b"x" * count
    assert pieces.received_bytes == byte_map.count(b"x")
    assert pieces.complete == (0 not in byte_map)
    for offset in range(size):
        missing = byte_map.find(0, offset)
        assert pieces.received_extent(offset) == (size if missing < 0 else missing)
        assert pieces.start(pieces.index_at(offset)) <= offset < pieces.stop(pieces.index_at(offset))
    received_counts = [pieces.received_end(piece) - pieces.start(piece) for piece in range(pieces.count)]
    assert sum(received_counts) == pieces.received_bytes


@given(st.integers(1, 60), st.integers(1, 9), st.data())
def test_verified_bytes_are_never_dropped(size: int, piece_bytes: int, data: st.DataObject) -> None:
    pieces, verified_map = Pieces(size, piece_bytes, verifiable=True), bytearray(size)
    for _ in range(data.draw(st.integers(0, 30))):
        piece = data.draw(st.integers(0, pieces.count - 1))
        before = pieces.verified_end(piece)
        verified_end = data.draw(st.integers(before, pieces.stop(piece)))
        pieces.set_progress(piece, data.draw(st.integers(verified_end, pieces.stop(piece))), verified_end)
        verified_map[before:verified_end] = b"x" * (verified_end - before)
        if data.draw(st.booleans()):
            pieces.drop_unverified(piece)
        assert (piece in pieces.unverified_pieces()) == (pieces.received_end(piece) > pieces.verified_end(piece))
        with pytest.raises(ValueError, match=f"invalid progress for piece {piece}:"):
            pieces.set_progress(piece, pieces.received_end(piece), pieces.verified_end(piece) - 1)
    assert pieces.received_bytes == sum(pieces.received_end(p) - pieces.start(p) for p in range(pieces.count))
    for offset in range(size):
        missing = verified_map.find(0, offset)
        assert pieces.verified_extent(offset) == (size if missing < 0 else missing)
    for piece in pieces.unverified_pieces():
        pieces.drop_unverified(piece)
    assert pieces.received_bytes == verified_map.count(b"x")


@given(st.integers(1, 60), st.integers(1, 5), st.integers(1, 4), st.data())
def test_split_preserves_received_bytes(size: int, span_bytes: int, spans: int, data: st.DataObject) -> None:
    pieces = Pieces(size, span_bytes * spans)
    for piece in range(pieces.count):
        pieces.add(piece, data.draw(st.integers(0, pieces.stop(piece) - pieces.start(piece))))
    split = pieces.split(span_bytes)
    assert split.received_bytes == pieces.received_bytes
    assert [split.received_extent(offset) for offset in range(size)] == [
        pieces.received_extent(offset) for offset in range(size)
    ]
    piece = data.draw(st.integers(0, pieces.count - 1))
    split.align(pieces.start(piece), pieces.stop(piece), pieces.start(piece))
    assert split.received_bytes == pieces.received_bytes - (pieces.received_end(piece) - pieces.start(piece))


def test_add_rejects_bytes_beyond_end_of_piece() -> None:
    pieces = Pieces(10, 4)
    pieces.add(0, 4)
    pieces.add(1, 1)
    assert [pieces.is_complete(piece) for piece in range(3)] == [True, False, False]
    with pytest.raises(ValueError, match="piece 2: it has 2 bytes"):
        pieces.add(2, 3)
