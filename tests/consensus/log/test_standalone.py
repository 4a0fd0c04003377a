"""Tests of `StandaloneLog`: the shared log suite, then behaviour that is specific to a single node."""

import asyncio
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from consensus.errors import LogCorrupt, LogUnavailable
from consensus.log.port import Entry, Log
from consensus.log.standalone import MAX_PENDING_BYTES, StandaloneLog
from consensus.log.tail_cache import TailCache
from tests.support.consensus.log_suite import LogSuite, OpenLog, fill, read
from tests.support.consensus.wal_files import files, replace_open_file
from tests.support.content import MIB


class TestStandaloneLog(LogSuite):
    @pytest.fixture
    def open_log(self, tmp_path: Path) -> OpenLog:
        async def open_log() -> Log:
            return StandaloneLog.open(tmp_path / "wal", segment_bytes=32 * 1024)

        return open_log


def open_files() -> int:
    return len(list(Path("/proc/self/fd").iterdir()))


async def test_standalone_node_is_its_own_leader(tmp_path: Path) -> None:
    log = StandaloneLog.open(tmp_path / "wal", node_id="node-7")
    assert [await log.append(b"x") for _ in range(3)] == [1, 2, 3]
    status = log.status
    assert (status.term, status.leader, status.is_leader, status.first_index, status.commit) == (
        1,
        "node-7",
        True,
        1,
        3,
    )
    await log.close()


async def test_old_entries_can_be_read_from_disk_repeatedly(tmp_path: Path) -> None:
    log = StandaloneLog.open(tmp_path / "wal", segment_bytes=MIB)
    await asyncio.gather(*(log.append(number.to_bytes(4, "big") * 16384) for number in range(400)))
    for _ in range(2):
        entries = await read(log, 0, 400)
        assert [entry.payload[:4] for entry in entries] == [number.to_bytes(4, "big") for number in range(400)]
    await log.close()


def test_tail_cache_drops_the_entries_that_have_been_applied() -> None:
    tail = TailCache()
    for index in (1, 2, 3):
        tail.add(Entry(index, b"command"))
    for _ in range(2):
        assert [entry.index for entry in tail.batch(2)] == [3]
    assert not tail.batch(1)


def test_tail_cache_is_bounded() -> None:
    tail = TailCache()
    entries = [Entry(index, bytes(2 * MIB)) for index in range(1, 21)]
    for entry in entries:
        tail.add(entry)
    assert tail.batch(1) == ()
    assert tail.batch(15) == tuple(entries[15:17])
    assert tail.batch(20) == ()


async def test_appends_are_rejected_when_the_write_queue_is_full(tmp_path: Path) -> None:
    log = StandaloneLog.open(tmp_path / "wal")
    payload = bytes(4 * MIB)
    fitting = MAX_PENDING_BYTES // len(payload) - 1
    appends = [asyncio.create_task(log.append(payload)) for _ in range(fitting + 5)]
    results = await asyncio.gather(*appends, return_exceptions=True)
    refused = [result for result in results if isinstance(result, LogUnavailable)]
    assert 4 <= len(refused) <= 5
    assert "waiting for the disk" in str(refused[0])
    for _ in range(2):
        assert await log.append(payload) == log.status.commit
    await log.close()


async def test_second_process_cannot_open_the_log(tmp_path: Path) -> None:
    log = StandaloneLog.open(tmp_path / "wal")
    program = f"""
from pathlib import Path
from consensus.errors import LogUnavailable
from consensus.log.standalone import StandaloneLog
try:
    StandaloneLog.open(Path({str(tmp_path / "wal")!r}), lock_seconds=0.1)
except LogUnavailable as error:
    print(error)
"""
    second = await asyncio.to_thread(
        subprocess.run, [sys.executable, "-c", program], capture_output=True, text=True, check=True
    )
    assert "another process has held it" in second.stdout
    await log.close()
    third = StandaloneLog.open(tmp_path / "wal", lock_seconds=0)
    await third.close()


async def test_open_waits_for_the_previous_owner_to_unlock(tmp_path: Path) -> None:
    first = StandaloneLog.open(tmp_path / "wal")
    opening = asyncio.create_task(asyncio.to_thread(StandaloneLog.open, tmp_path / "wal", lock_seconds=60))
    await first.append(b"x")
    await first.close()
    second = await opening
    assert second.status.commit == 1
    await second.close()


async def test_corruption_after_opening_is_reported_to_the_reader(tmp_path: Path) -> None:
    log = StandaloneLog.open(tmp_path / "wal", segment_bytes=32 * 1024)
    await fill(log, 100, 1024)
    await log.close()
    log = StandaloneLog.open(tmp_path / "wal", segment_bytes=32 * 1024)
    with (tmp_path / "wal" / f"{1:020d}.log").open("rb+") as file:
        file.seek(5000)
        file.write(b"\xff\xff")
    with pytest.raises(LogCorrupt, match="restore"):
        await read(log, 0, 10)
    assert len(await read(log, 50, 50)) == 50
    await log.close()


async def test_open_needs_no_event_loop_and_close_leaks_nothing(tmp_path: Path) -> None:
    before = open_files()
    for _ in range(5):
        log = await asyncio.to_thread(StandaloneLog.open, tmp_path / "wal")
        await log.close()
    assert open_files() <= before
    assert [thread.name for thread in threading.enumerate() if thread.name == "log-writer"] == []


async def test_failed_sync_permanently_fails_all_operations(tmp_path: Path) -> None:
    log = StandaloneLog.open(tmp_path / "wal")
    await log.append(b"x")
    reading = asyncio.create_task(read(log, 0, 2))
    replace_open_file(files(tmp_path / "wal")[0], "/dev/null")
    results = await asyncio.gather(*(log.append(b"y") for _ in range(20)), return_exceptions=True)
    assert [type(result) for result in results] == [LogUnavailable] * 20
    with pytest.raises(LogUnavailable, match="cannot sync"):
        await reading
    for refused in (log.append(b"z"), log.read_index(), log.compact(1), read(log, 0, 1)):
        with pytest.raises(LogUnavailable, match="cannot sync"):
            await refused
    await log.close()


async def test_full_disk_rejects_appends_without_failing_the_log(tmp_path: Path) -> None:
    """This runs in a subprocess, because the file size limit that simulates a full disk applies to a whole process."""
    program = f"""
import asyncio, resource
from pathlib import Path
from consensus.errors import LogFull
from consensus.log.standalone import StandaloneLog
async def main():
    log = StandaloneLog.open(Path({str(tmp_path / "wal")!r}))
    resource.setrlimit(resource.RLIMIT_FSIZE, (20_000, resource.RLIM_INFINITY))
    large = await asyncio.gather(*(log.append(bytes(30_000)) for _ in range(5)), return_exceptions=True)
    assert [type(error) for error in large] == [LogFull] * 5, large
    print(await log.append(b"small"))
    await log.close()
asyncio.run(main())
"""
    process = await asyncio.to_thread(
        subprocess.run, [sys.executable, "-c", program], capture_output=True, text=True, check=True
    )
    assert process.stdout == "1\n"
    log = StandaloneLog.open(tmp_path / "wal")
    assert [entry.payload for entry in await read(log, 0, 1)] == [b"small"]
    await log.close()
