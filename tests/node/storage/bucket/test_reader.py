"""Read-ahead from a bucket never changes the bytes that are read, and releases all memory that it reserves."""

from __future__ import annotations

from concurrent.futures import Future

import pytest
from hypothesis import given
from hypothesis import strategies as st

from node.storage.bucket.reader import FIRST_PIECE_BYTES, MAX_PIECE_BYTES, MAX_PIECES, BucketReader, ReadAheadBudget
from tests.support.content import MIB, noise

CONTENT = noise(20 * MIB + 5)


class RecordingFetch:
    """A fetch function that completes immediately and records the requested ranges."""

    def __init__(self) -> None:
        self.ranges: list[tuple[int, int]] = []

    def __call__(self, start: int, stop: int) -> Future[bytes]:
        self.ranges.append((start, stop))
        found: Future[bytes] = Future()
        found.set_result(CONTENT[start:stop])
        return found


async def test_reader_reads_ahead_up_to_the_announced_end() -> None:
    fetch, budget = RecordingFetch(), ReadAheadBudget()
    reader = BucketReader(fetch, len(CONTENT), budget)
    reader.expect(18 * MIB)
    found = await reader.read(0, 500_000)
    assert len(fetch.ranges) == MAX_PIECES
    while len(found) < 18 * MIB:
        found += await reader.read(len(found), min(500_000, 18 * MIB - len(found)))
    assert found == CONTENT[: 18 * MIB]
    assert fetch.ranges[-1][1] == 18 * MIB
    assert max(stop - start for start, stop in fetch.ranges) <= MAX_PIECE_BYTES
    assert sum(stop - start for start, stop in fetch.ranges) == 18 * MIB  # No byte is fetched twice or past the end.
    assert budget.available_bytes == ReadAheadBudget().available_bytes


async def test_exhausted_budget_disables_read_ahead() -> None:
    fetch, budget = RecordingFetch(), ReadAheadBudget(FIRST_PIECE_BYTES - 1)
    reader = BucketReader(fetch, len(CONTENT), budget)
    reader.expect(len(CONTENT))
    for offset in range(0, 4 * MIB, MIB):
        assert await reader.read(offset, MIB) == CONTENT[offset : offset + MIB]
    assert fetch.ranges == [(offset, offset + MIB) for offset in range(0, 4 * MIB, MIB)]


async def test_slow_readers_leave_budget_for_other_readers() -> None:
    budget = ReadAheadBudget()
    slow = [BucketReader(RecordingFetch(), len(CONTENT), budget) for _ in range(2)]
    for reader in slow:
        reader.expect(len(CONTENT))
        for offset in range(0, 10 * MIB, MIB):
            await reader.read(offset, MIB)
    fetch = RecordingFetch()
    quick = BucketReader(fetch, len(CONTENT), budget)
    quick.expect(len(CONTENT))
    await quick.read(0, MIB // 2)
    assert len(fetch.ranges) > 1
    for reader in (*slow, quick):
        reader.close()
    assert budget.available_bytes == ReadAheadBudget().available_bytes


@given(
    reads=st.lists(st.tuples(st.integers(0, len(CONTENT) + 9), st.integers(0, 3 * MIB)), max_size=6),
    read_ahead_stop=st.integers(0, len(CONTENT)),
    budget_bytes=st.sampled_from([0, 3 * MIB, 1 << 30]),
)
async def test_arbitrary_reads_return_the_correct_bytes(
    reads: list[tuple[int, int]], read_ahead_stop: int, budget_bytes: int
) -> None:
    budget = ReadAheadBudget(budget_bytes)
    reader = BucketReader(RecordingFetch(), len(CONTENT), budget)
    reader.expect(read_ahead_stop)
    for offset, length in reads:
        assert await reader.read(offset, length) == CONTENT[offset : offset + length]
        assert await reader.read(offset + length, 9) == CONTENT[offset + length : offset + length + 9]
    reader.close()
    assert budget.available_bytes == budget_bytes


@pytest.mark.parametrize("read_bytes", [MIB, 8 * MIB])
async def test_open_range_that_ends_early_fetches_at_most_twice_what_was_read(read_bytes: int) -> None:
    fetch = RecordingFetch()
    reader = BucketReader(fetch, len(CONTENT), ReadAheadBudget())
    reader.expect(len(CONTENT), may_end_early=True)
    for offset in range(0, read_bytes, MIB // 2):
        await reader.read(offset, MIB // 2)
    assert read_bytes <= sum(stop - start for start, stop in fetch.ranges) <= 2 * read_bytes
