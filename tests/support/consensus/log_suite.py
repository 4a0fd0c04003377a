"""The shared test suite for all log engines.

Subclass `LogSuite` in a test module and provide the `open_log` fixture. The tests do not depend on consecutive indexes,
on terms, or on which node is the leader.
"""

import asyncio
import itertools
from collections.abc import Awaitable, Callable

import pytest

from consensus.errors import InvalidCommand, LogCompacted, LogUnavailable
from consensus.log.port import MAX_BATCH_BYTES, MAX_BATCH_ENTRIES, Entry, Log
from tests.support.content import MIB

# Reopens the same log on every call, after the previous instance has been closed. The log must compact in units of at
# most 64 KiB, so that the suite can observe compaction.
OpenLog = Callable[[], Awaitable[Log]]

DEADLINE_SECONDS = 30.0


def has_command(entry: Entry) -> bool:
    return not entry.is_noop and not entry.is_membership


async def read(log: Log, after: int, count: int) -> list[Entry]:
    """Wait for the first `count` entries after index `after`, skipping the engine's own, and return them.

    This also checks that every batch respects the limits in `consensus.log.port`.
    """
    entries: list[Entry] = []
    async with asyncio.timeout(DEADLINE_SECONDS):
        async for batch in log.entries(after):
            assert batch
            assert len(batch) <= MAX_BATCH_ENTRIES
            assert sum(len(entry.payload) for entry in batch[:-1]) < MAX_BATCH_BYTES
            entries += [entry for entry in batch if has_command(entry)]
            if len(entries) >= count:
                break
    indexes = [after] + [entry.index for entry in entries]
    assert all(low < high for low, high in itertools.pairwise(indexes))
    return entries[:count]


async def fill(log: Log, count: int, size: int) -> list[int]:
    """Append entries one at a time, so that an engine cannot put them all in one unit of compaction."""
    return [await log.append(number.to_bytes(4, "big") * (size // 4)) for number in range(count)]


class LogSuite:
    """Tests of the `consensus.log.port.Log` contract."""

    @pytest.fixture
    def open_log(self) -> OpenLog:
        raise NotImplementedError

    async def test_new_log_has_no_entries(self, open_log: OpenLog) -> None:
        log = await open_log()
        assert log.status.first_index <= log.status.commit + 1
        assert await log.read_index() == log.status.commit
        reader_task = asyncio.create_task(read(log, 0, 1))
        index = await log.append(b"first")
        assert await reader_task == [Entry(index, b"first")]
        await log.close()

    async def test_indexes_increase_in_append_order(self, open_log: OpenLog) -> None:
        log = await open_log()
        indexes = await fill(log, 20, 16)
        assert indexes == sorted(set(indexes))
        assert log.status.commit >= indexes[-1]
        await log.close()

    async def test_entries_are_read_in_order_with_their_append_indexes(self, open_log: OpenLog) -> None:
        log = await open_log()
        payloads = [b"entry %d" % number for number in range(300)]
        async with asyncio.timeout(DEADLINE_SECONDS):
            indexes = await asyncio.gather(*(log.append(payload) for payload in payloads))
        entries = await read(log, 0, len(payloads))
        assert {entry.index: entry.payload for entry in entries} == dict(zip(indexes, payloads, strict=True))
        await log.close()

    async def test_reading_can_start_after_any_entry(self, open_log: OpenLog) -> None:
        log = await open_log()
        indexes = await fill(log, 50, 16)
        for position in (0, 1, 25, 48):
            entries = await read(log, indexes[position], 49 - position)
            assert [entry.index for entry in entries] == indexes[position + 1 :]
        await log.close()

    async def test_acknowledged_entries_survive_reopening(self, open_log: OpenLog) -> None:
        log = await open_log()
        written = {await log.append(b"before %d" % number): b"before %d" % number for number in range(30)}
        await log.close()
        for generation in range(3):
            log = await open_log()
            assert await log.read_index() >= max(written)
            written[await log.append(b"generation %d" % generation)] = b"generation %d" % generation
            await log.close()
        log = await open_log()
        entries = await read(log, 0, len(written))
        assert {entry.index: entry.payload for entry in entries} == written
        await log.close()

    @pytest.mark.parametrize(
        "payload", [b"", b"\x00" * 5000, b"x" * 128 * 1024, b"y" * 4 * MIB], ids=["empty", "zeros", "128 KiB", "4 MiB"]
    )
    async def test_any_payload_up_to_4_mib_is_accepted(self, open_log: OpenLog, payload: bytes) -> None:
        log = await open_log()
        index = await log.append(payload)
        assert await read(log, index - 1, 1) == [Entry(index, payload)]
        await log.close()
        log = await open_log()
        assert await read(log, index - 1, 1) == [Entry(index, payload)]
        await log.close()

    async def test_payload_over_4_mib_is_rejected(self, open_log: OpenLog) -> None:
        log = await open_log()
        with pytest.raises(InvalidCommand, match="4194304"):
            await log.append(bytes(4 * MIB + 1))
        index = await log.append(b"next")
        assert await read(log, 0, 1) == [Entry(index, b"next")]
        await log.close()

    async def test_batches_are_bounded_in_entries_and_bytes(self, open_log: OpenLog) -> None:
        log = await open_log()
        await asyncio.gather(*(log.append(b"small") for _ in range(2 * MAX_BATCH_ENTRIES + 1)))
        await asyncio.gather(*(log.append(bytes(MIB)) for _ in range(6)))
        await read(log, 0, 2 * MAX_BATCH_ENTRIES + 7)
        await log.close()
        log = await open_log()
        await read(log, 0, 2 * MAX_BATCH_ENTRIES + 7)
        await log.close()

    async def test_reader_waits_for_new_entries(self, open_log: OpenLog) -> None:
        log = await open_log()
        reading = asyncio.create_task(read(log, 0, 3))
        for number in range(3):
            await asyncio.sleep(0)
            await log.append(b"%d" % number)
        assert [entry.payload for entry in await reading] == [b"0", b"1", b"2"]
        await log.close()

    async def test_readers_catch_up_while_others_append(self, open_log: OpenLog) -> None:
        log = await open_log()
        payloads = [number.to_bytes(4, "big") * 64 for number in range(3000)]
        await asyncio.gather(*(log.append(payload) for payload in payloads[:1000]))
        async with asyncio.timeout(DEADLINE_SECONDS), asyncio.TaskGroup() as tasks:
            readers = [tasks.create_task(read(log, 0, len(payloads))) for _ in range(3)]
            for start in range(1000, len(payloads), 100):
                await asyncio.gather(*(log.append(payload) for payload in payloads[start : start + 100]))
        expected = sorted(payloads)
        assert [sorted(entry.payload for entry in reader.result()) == expected for reader in readers] == [True] * 3
        assert readers[0].result() == readers[1].result() == readers[2].result()
        await log.close()

    async def test_read_index_covers_acknowledged_entries(self, open_log: OpenLog) -> None:
        log = await open_log()
        for number in range(5):
            index = await log.append(b"%d" % number)
            assert await log.read_index() >= index
        await log.close()

    async def test_compaction_removes_only_old_entries(self, open_log: OpenLog) -> None:
        log = await open_log()
        indexes = await fill(log, 300, 1024)
        await log.compact(indexes[249])
        first = log.status.first_index
        assert indexes[0] < first <= indexes[249] + 1
        with pytest.raises(LogCompacted):
            await read(log, 0, 1)
        with pytest.raises(LogCompacted):
            await read(log, first - 2, 1)
        retained = [index for index in indexes if index >= first]
        assert [entry.index for entry in await read(log, first - 1, len(retained))] == retained
        await log.close()
        log = await open_log()
        assert log.status.first_index == first
        assert await log.append(b"next") > indexes[-1]
        with pytest.raises(LogCompacted):
            await read(log, 0, 1)
        assert [entry.index for entry in await read(log, first - 1, len(retained))] == retained
        await log.close()

    async def test_compacting_everything_never_reuses_an_index(self, open_log: OpenLog) -> None:
        log = await open_log()
        last = (await fill(log, 200, 1024))[-1]
        await log.compact(last + 1000)
        assert log.status.first_index <= last + 1
        await log.close()
        log = await open_log()
        assert log.status.commit >= last
        index = await log.append(b"next")
        assert index > last
        assert await read(log, last, 1) == [Entry(index, b"next")]
        await log.close()

    async def test_compaction_keeps_the_newest_bytes(self, open_log: OpenLog) -> None:
        log = await open_log()
        indexes = await fill(log, 300, 1024)
        await log.compact(indexes[-1], keep_bytes=MIB)
        assert log.status.first_index <= indexes[0]
        assert (await read(log, 0, 1))[0].index == indexes[0]
        await log.compact(indexes[-1], keep_bytes=100 * 1024)
        assert indexes[0] < log.status.first_index <= indexes[200]
        await log.close()

    async def test_compaction_works_during_appends_and_reads(self, open_log: OpenLog) -> None:
        log = await open_log()
        received: list[Entry] = []

        async def follow() -> None:
            async for batch in log.entries(0):
                received.extend(entry for entry in batch if has_command(entry))
                if len(received) == 400:
                    return

        async with asyncio.timeout(DEADLINE_SECONDS), asyncio.TaskGroup() as tasks:
            tasks.create_task(follow())
            for number in range(400):
                await log.append(number.to_bytes(4, "big") * 256)
                if number % 50 == 49 and received:
                    await log.compact(received[-1].index)
        assert [entry.payload[:4] for entry in received] == [number.to_bytes(4, "big") for number in range(400)]
        assert log.status.first_index > received[0].index
        await log.close()

    async def test_cancelled_append_does_not_block_others(self, open_log: OpenLog) -> None:
        log = await open_log()
        tasks = [asyncio.create_task(log.append(b"%d" % number)) for number in range(20)]
        await asyncio.sleep(0)
        for task in tasks[::2]:
            task.cancel()
        results = await asyncio.gather(*tasks, return_exceptions=True)
        completed = {result: b"%d" % number for number, result in enumerate(results) if isinstance(result, int)}
        assert len(completed) >= 10
        index = await log.append(b"after")
        entries = {
            entry.index: entry.payload for entry in await read(log, 0, len(completed)) if entry.index in completed
        }
        entries |= {entry.index: entry.payload for entry in await read(log, max(completed) - 1, 1)}
        assert entries.items() <= completed.items()
        assert index > max(completed)
        await log.close()

    async def test_closing_ends_appends_and_readers(self, open_log: OpenLog) -> None:
        log = await open_log()
        await log.append(b"first")
        reader_task = asyncio.create_task(_read_to_the_end(log))
        appends = [asyncio.create_task(log.append(b"%d" % number)) for number in range(100)]
        await asyncio.sleep(0)
        async with asyncio.timeout(DEADLINE_SECONDS):
            await log.close()
            results = await asyncio.gather(*appends, return_exceptions=True)
            await reader_task
        assert all(isinstance(result, int | LogUnavailable) for result in results)
        acknowledged = [result for result in results if isinstance(result, int)]
        log = await open_log()
        entries = await read(log, 0, 1 + len(acknowledged))
        assert {entry.index for entry in entries} >= set(acknowledged)
        await log.close()

    async def test_closed_log_rejects_all_operations(self, open_log: OpenLog) -> None:
        log = await open_log()
        await log.append(b"first")
        await log.close()
        await log.close()
        with pytest.raises(LogUnavailable):
            await log.append(b"second")
        with pytest.raises(LogUnavailable):
            await log.read_index()
        with pytest.raises(LogUnavailable):
            await log.compact(1)
        assert [batch async for batch in log.entries(0)] == []
        assert log.status.commit >= 1


async def _read_to_the_end(log: Log) -> int:
    return sum([len(batch) async for batch in log.entries(0)])
