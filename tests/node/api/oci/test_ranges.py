"""Tests for parsing the Range and Content-Range headers."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from consensus.system import clock
from node.api.oci.ranges import MAX_BACKWARD_RANGES, MAX_RANGES, ByteRange, parse_content_range, parse_ranges
from node.http.errors import LengthMismatch, MalformedRange, RangeUnsatisfiable
from node.registry.uploads import ChunkRange


@pytest.mark.parametrize(
    ("text", "part"),
    [
        ("bytes=0-0", ByteRange(0, 1)),
        ("bytes=0-9", ByteRange(0, 10)),
        ("bytes=0-99999999999999999999", ByteRange(0, 10)),
        ("bytes=3-", ByteRange(3, 10)),
        ("bytes=-3", ByteRange(7, 10)),
        ("bytes=-30", ByteRange(0, 10)),
        ("Bytes = 9-", ByteRange(9, 10)),
        # These headers are ignored, so the whole blob is sent.
        ("", None),
        ("bytes", None),
        ("bytes=", None),
        ("bytes=-", None),
        ("bytes=0-1,x", None),
        ("bytes=0-5,4-9", None),
        ("bytes=a-b", None),
        ("bytes=1_0-2", None),
        ("bytes=\u0663-\u0664", None),
        ("bytes=+1-2", None),
        ("lines=1-2", None),
        ("bytes=0-" + "9" * 31, None),
    ],
)
def test_range_header_is_parsed_or_ignored(text: str, part: ByteRange | None) -> None:
    assert parse_ranges(text, 10) == ([part] if part else [])


def test_number_of_ranges_is_limited() -> None:
    def count(starts: range) -> int:
        return len(parse_ranges("bytes=" + ",".join(f"{start}-{start}" for start in starts), 10_000))

    assert (count(range(MAX_RANGES)), count(range(MAX_RANGES + 1))) == (MAX_RANGES, 0)
    assert count(range(MAX_BACKWARD_RANGES, -1, -1)) == MAX_BACKWARD_RANGES + 1
    assert count(range(MAX_BACKWARD_RANGES + 1, -1, -1)) == 0


OFFSETS = st.integers(0, 60)


@given(
    st.lists(st.tuples(OFFSETS, st.none() | OFFSETS) | st.tuples(st.none(), OFFSETS), min_size=1, max_size=6),
    st.integers(1, 50),
    st.sampled_from([",", ", ", "\t,", ",,"]),
)
def test_ranges_select_the_same_bytes_as_slices(
    items: list[tuple[int | None, int | None]], size_bytes: int, separator: str
) -> None:
    def select(first: int | None, last: int | None) -> range:
        if first is None:
            return range(size_bytes)[-last:] if last else range(0)
        return range(size_bytes)[first : None if last is None else last + 1]

    text = "bytes=" + separator.join(f"{first}-{last}".replace("None", "") for first, last in items)
    expected = [selected for item in items if (selected := select(*item))]
    if not expected:
        with pytest.raises(RangeUnsatisfiable):
            parse_ranges(text, size_bytes)
    else:
        found = [range(part.start, part.stop) for part in parse_ranges(text, size_bytes)]
        assert found == (expected if sum(map(len, expected)) <= size_bytes else [])


@pytest.mark.parametrize("text", ["bytes=10-", "bytes=10-20", "bytes=5-4", "bytes=-0", "bytes=999999999999999999999-"])
def test_unsatisfiable_range_error_carries_blob_size(text: str) -> None:
    with pytest.raises(RangeUnsatisfiable) as caught:
        parse_ranges(text, 10)
    assert caught.value.size_bytes == 10


def test_empty_blob_ignores_any_range() -> None:
    assert parse_ranges("bytes=-5", 0) == parse_ranges("bytes=0-", 0) == []


@given(st.text(max_size=20) | st.text("0123-, ", max_size=20), st.integers(0, 5))
def test_any_range_header_stays_within_blob_or_is_rejected(text: str, size_bytes: int) -> None:
    try:
        parts = parse_ranges("bytes=" + text, size_bytes)
    except RangeUnsatisfiable:
        return
    assert all(0 <= part.start < part.stop <= size_bytes for part in parts)
    assert sum(part.stop - part.start for part in parts) <= size_bytes


@pytest.mark.parametrize(
    ("text", "length", "span"),
    [
        (None, 5, None),
        ("0-4", 5, ChunkRange(0, 5)),
        ("0-4", None, ChunkRange(0, 5)),
        ("", 5, None),
        *(
            (text, 5, ChunkRange(0, 5))
            for text in ("0-4/5", "bytes 0-4/5", "bytes 0-4/*", "bytes=0-4", "0 - 4", "0-4\n")
        ),
        ("5-4", 0, ChunkRange(5, 0)),
        ("0--1", 0, ChunkRange(0, 0)),
        ("0-0", 0, None),
        ("bytes */0", 0, None),
        ("7-7", 1, ChunkRange(7, 1)),
        ("999999999999999999-999999999999999999", 1, ChunkRange(999999999999999999, 1)),
    ],
)
def test_content_range_is_parsed_into_offset_and_length(
    text: str | None, length: int | None, span: ChunkRange | None
) -> None:
    assert parse_content_range(text, length) == span


@pytest.mark.parametrize(
    "text",
    ["-", "5", "5--", "-5", "4-0", "0-4/", "lines 0-4/5", "0-4,6-9", "+0-4", "\u0660-\u0664", "1_0-2_0"]
    + ["0-" + "9" * 19],
)
def test_malformed_content_range_is_rejected(text: str) -> None:
    with pytest.raises(MalformedRange):
        parse_content_range(text, None)


def test_content_range_must_match_content_length() -> None:
    with pytest.raises(LengthMismatch):
        parse_content_range("0-4", 6)


@pytest.mark.parametrize("start", ["bytes", "0", "0-", "0-1", "0-1/", "*"])
def test_spaces_in_a_content_range_take_linear_time(start: str) -> None:
    started = clock.thread_cpu_seconds()
    with pytest.raises(MalformedRange):
        parse_content_range(start + " " * 32_000 + "x", None)
    assert clock.thread_cpu_seconds() - started < 0.25
