"""Tests for `Replica`: exactly-once proposals, recovery after a restart, log compaction and fatal errors."""

import asyncio
import subprocess
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path

import pytest

from consensus.errors import InvalidCommand, LogCompacted, LogUnavailable, StateRejected
from consensus.log.standalone import StandaloneLog
from consensus.replica import Replica
from consensus.state.commands.base import MAX_COMMAND_BYTES, Envelope, ResultReason, ResultStatus
from consensus.state.commands.codec import encode
from consensus.state.commands.manifests import StageContent
from consensus.state.machine import StateMachine
from consensus.system import sqlite
from tests.support.consensus.commands import REPOSITORY, mount, record
from tests.support.consensus.wal_files import files, replace_open_file
from tests.support.content import numbered_digest

CLUSTER = "c" * 32
DEADLINE_SECONDS = 100.0
FILLER = encode(Envelope(0, 0, 0, 0, mount(0)))  # A valid entry that has no effect, because it has no session.


@asynccontextmanager
async def open_replica(directory: Path) -> AsyncIterator[Replica]:
    log = StandaloneLog.open(directory / "wal", segment_bytes=16 * 1024)
    state = StateMachine.open(directory / "state", CLUSTER)
    try:
        async with asyncio.timeout(DEADLINE_SECONDS), Replica.open(log, state) as replica:
            await replica.wait_applied(await replica.read_index())
            yield replica
    finally:
        await log.close()
        state.close()


def hash_of(directory: Path) -> str:
    state = StateMachine.open(directory, CLUSTER)
    try:
        return state.hash()
    finally:
        state.close()


async def hash_from_scratch(directory: Path) -> str:
    """Return the state hash that results from applying the whole log to an empty state."""
    log = StandaloneLog.open(directory / "wal")
    state = StateMachine.open(directory / "scratch", CLUSTER)
    async with asyncio.timeout(DEADLINE_SECONDS), Replica.open(log, state) as replica:
        await replica.wait_applied(log.status.commit)
    await log.close()
    state.close()
    return hash_of(directory / "scratch")


async def test_proposal_returns_once_applied(tmp_path: Path) -> None:
    async with open_replica(tmp_path) as replica:
        proposer = await replica.register("test")
        result = await replica.propose(proposer, 1, 0, record(1))
        assert (result.status, result.created) == (ResultStatus.DONE, True)
        assert replica.applied == result.index == replica.status.commit
        missing = await replica.propose(proposer, 2, 1, mount(99))
        assert (missing.status, missing.reason) == (ResultStatus.NOT_FOUND, ResultReason.BLOB_UNKNOWN)


async def test_concurrent_proposals_each_get_their_own_result(tmp_path: Path) -> None:
    async with open_replica(tmp_path) as replica:
        proposer = await replica.register("test")
        results = await asyncio.gather(*(replica.propose(proposer, n, 0, record(n)) for n in range(1, 301)))
        assert all(result.status is ResultStatus.DONE and result.created for result in results)
        assert len({result.index for result in results}) == 300
        retried = await asyncio.gather(*(replica.propose(proposer, n, 0, record(n)) for n in range(1, 301)))
        assert retried == results


async def test_concurrent_duplicates_are_applied_once(tmp_path: Path) -> None:
    async with open_replica(tmp_path) as replica:
        proposer = await replica.register("test")
        results = await asyncio.gather(*(replica.propose(proposer, 1, 0, record(1)) for _ in range(10)))
        assert len(set(results)) == 1
        assert results[0].created


async def test_retry_after_restart_returns_the_same_result(tmp_path: Path) -> None:
    async with open_replica(tmp_path) as replica:
        proposer = await replica.register("test")
        first = await replica.propose(proposer, 1, 0, record(1))
    async with open_replica(tmp_path) as replica:
        assert await replica.propose(proposer, 1, 0, record(1)) == first
        await replica.propose(proposer, 2, 1, record(2))
        late = await replica.propose(proposer, 1, 0, record(1))
        assert (late.status, late.reason) == (ResultStatus.REJECTED, ResultReason.ALREADY_ACKNOWLEDGED)


async def test_register_returns_unique_ids_and_rejects_invalid_names(tmp_path: Path) -> None:
    async with open_replica(tmp_path) as replica:
        assert len(set(await asyncio.gather(*(replica.register("same") for _ in range(20))))) == 20
        for name in ("", "x" * 1000, "line\nbreak"):
            with pytest.raises(InvalidCommand):
                await replica.register(name)


async def test_oversized_command_is_rejected_before_append(tmp_path: Path) -> None:
    async with open_replica(tmp_path) as replica:
        before = await replica.read_index()
        large = StageContent(REPOSITORY, numbered_digest(1), 0, 2, bytes(MAX_COMMAND_BYTES))
        with pytest.raises(InvalidCommand):
            await replica.propose(1, 1, 0, large)
        assert await replica.read_index() == before


async def test_undecodable_entry_stops_the_replica_at_the_entry_before_it(tmp_path: Path) -> None:
    log = StandaloneLog.open(tmp_path / "wal")
    for payload in (FILLER, b"not a command", FILLER):
        await log.append(payload)
    await log.close()
    with pytest.raises(LogUnavailable, match="cannot decode log entry 2"):
        async with open_replica(tmp_path):
            pass
    with closing(StateMachine.open(tmp_path / "state", CLUSTER)) as state:
        assert state.applied == 1


async def test_wait_applied_returns_when_the_index_is_applied(tmp_path: Path) -> None:
    async with open_replica(tmp_path) as replica:
        proposer = await replica.register("test")
        waiting = [asyncio.create_task(replica.wait_applied(replica.applied + ahead)) for ahead in (0, 1, 2)]
        await replica.propose(proposer, 1, 0, record(1))
        await asyncio.gather(*waiting[:2])
        assert not waiting[2].done()
        await replica.propose(proposer, 2, 0, record(2))
        await waiting[2]


async def test_cancelling_a_proposal_does_not_affect_others(tmp_path: Path) -> None:
    async with open_replica(tmp_path) as replica:
        proposer = await replica.register("test")
        tasks = [asyncio.create_task(replica.propose(proposer, n, 0, record(n))) for n in range(1, 41)]
        await asyncio.sleep(0)
        for task in tasks[::2]:
            task.cancel()
        results = await asyncio.gather(*tasks, return_exceptions=True)
        assert [type(result).__name__ for result in results] == ["CancelledError", "CommandResult"] * 20
        retried = await asyncio.gather(*(replica.propose(proposer, n, 0, record(n)) for n in range(1, 41)))
        assert retried[1::2] == results[1::2]
        assert all(result.created for result in retried)


@pytest.mark.e2e
async def test_lost_state_is_rebuilt_from_the_log(tmp_path: Path) -> None:
    async with open_replica(tmp_path) as replica:
        proposer = await replica.register("test")
        await asyncio.gather(*(replica.propose(proposer, n, n // 2, record(n % 50)) for n in range(1, 2500)))
    assert await hash_from_scratch(tmp_path) == hash_of(tmp_path / "state")


class RecordingState(StateMachine):
    """A state machine that records the index of its last checkpoint."""

    durable = 0

    def checkpoint(self) -> int:
        self.durable = super().checkpoint()
        return self.durable


class RecordingLog(StandaloneLog):
    """A log that records each compaction request, together with the state's durable index at that time."""

    def watch(self, state: RecordingState) -> None:
        self.state = state
        self.compactions: list[tuple[int, int]] = []
        self.compacted = asyncio.Condition()

    async def compact(self, upto: int, *, keep_bytes: int = 0) -> None:
        self.compactions.append((upto, self.state.durable))
        await super().compact(upto, keep_bytes=keep_bytes)
        async with self.compacted:
            self.compacted.notify_all()

    async def wait_for_compaction(self, condition: Callable[[], bool]) -> None:
        async with asyncio.timeout(DEADLINE_SECONDS), self.compacted:
            await self.compacted.wait_for(condition)


@asynccontextmanager
async def open_recording_replica(
    directory: Path, *, keep_bytes: int, checkpoint_seconds: float
) -> AsyncIterator[tuple[Replica, RecordingLog]]:
    log, state = (
        RecordingLog.open(directory / "wal", segment_bytes=8 * 1024),
        RecordingState.open(directory / "state", CLUSTER),
    )
    assert isinstance(state, RecordingState)
    log.watch(state)
    async with Replica.open(log, state, keep_bytes=keep_bytes, checkpoint_seconds=checkpoint_seconds) as replica:
        yield replica, log
    await log.close()
    state.close()


def log_bytes(directory: Path) -> int:
    total = 0
    for path in files(directory / "wal"):
        with suppress(FileNotFoundError):  # A compaction may be deleting segments right now.
            total += path.stat().st_size
    return total


@pytest.mark.e2e
async def test_log_is_compacted_below_checkpoint_and_retains_keep_bytes(tmp_path: Path) -> None:
    keep_bytes = 64 * 1024
    async with open_recording_replica(tmp_path, keep_bytes=keep_bytes, checkpoint_seconds=3600) as (replica, log):
        proposer = await replica.register("test")
        for n in range(1, 1501):
            await replica.propose(proposer, n, n - 1, record(n))
        await log.wait_for_compaction(lambda: log.status.first_index > 500 and log_bytes(tmp_path) <= 2 * keep_bytes)
        assert all(0 < upto <= durable for upto, durable in log.compactions)
        assert log.status.first_index - 1 <= log.state.durable
        assert keep_bytes <= log_bytes(tmp_path) <= 2 * keep_bytes
    async with open_replica(tmp_path) as replica:
        assert replica.applied == 1501
        assert (await replica.propose(proposer, 1500, 0, record(1500))).created


async def test_checkpoint_is_taken_periodically(tmp_path: Path) -> None:
    async with open_recording_replica(tmp_path, keep_bytes=2**30, checkpoint_seconds=0.01) as (replica, log):
        proposer = await replica.register("test")
        await log.wait_for_compaction(lambda: log.state.durable == proposer)
        await replica.propose(proposer, 1, 0, record(1))
        await log.wait_for_compaction(lambda: log.state.durable == proposer + 1)
        assert log.compactions[-1] == (proposer + 1, proposer + 1)


class EagerLog(StandaloneLog):
    """A log whose entries can be read before `append` returns, as may happen with a replicated log."""

    gate: Callable[[int], asyncio.Future[None]]

    async def append(self, payload: bytes) -> int:
        index = await super().append(payload)
        await self.gate(index)
        return index


async def test_result_applied_before_append_returns_is_retained_for_limited_entries(tmp_path: Path) -> None:
    log, state = EagerLog.open(tmp_path / "wal"), StateMachine.open(tmp_path / "state", CLUSTER)
    async with asyncio.timeout(DEADLINE_SECONDS), Replica.open(log, state) as replica:
        log.gate = lambda index: asyncio.ensure_future(replica.wait_applied(index))
        proposer = await replica.register("test")
        first = await replica.propose(proposer, 1, 0, record(1))
        assert first.created
        log.gate = lambda index: asyncio.ensure_future(replica.wait_applied(index + 2000))
        delayed = asyncio.create_task(replica.propose(proposer, 2, 0, record(2)))
        await replica.wait_applied(first.index + 1)
        await asyncio.gather(*(StandaloneLog.append(log, FILLER) for _ in range(2000)))
        with pytest.raises(LogUnavailable, match="no longer in memory; retry"):
            await delayed
        log.gate = lambda index: asyncio.ensure_future(replica.wait_applied(index))
        retried = await replica.propose(proposer, 2, 0, record(2))
        assert (retried.created, retried.index) == (True, first.index + 1)
    await log.close()
    state.close()


async def test_state_ahead_of_its_log_is_rejected(tmp_path: Path) -> None:
    async with open_replica(tmp_path) as replica:
        proposer = await replica.register("test")
        await replica.propose(proposer, 1, 0, record(1))
    for path in files(tmp_path / "wal"):
        path.unlink()
    with pytest.raises(StateRejected, match=r"applied entry 2, but the log ends at entry 0.*[Rr]estore"):
        async with open_replica(tmp_path):
            pass


async def test_state_behind_the_compacted_log_is_rejected(tmp_path: Path) -> None:
    log = StandaloneLog.open(tmp_path / "wal", segment_bytes=1024)
    for number in range(30):
        await log.append(b"%d" % number * 100)
    await log.compact(29)
    await log.close()
    with pytest.raises(LogCompacted, match=r"the log begins at entry \d+.*backup"):
        async with open_replica(tmp_path):
            pass


async def test_state_machine_error_stops_the_replica_permanently(tmp_path: Path) -> None:
    async with open_replica(tmp_path) as replica:
        proposer = await replica.register("test")
        await replica.propose(proposer, 1, 0, record(1))
        database = sqlite.connect(next((tmp_path / "state").glob("db-*.sqlite")))
        database.execute("DROP TABLE proposers")
        database.close()
        waiter = asyncio.create_task(replica.wait_applied(10**6))
        proposals = (replica.propose(proposer, number, 0, record(number)) for number in range(2, 30))
        results = await asyncio.gather(*proposals, return_exceptions=True)
        assert [type(result) for result in results] == [LogUnavailable] * 28
        assert isinstance(await replica.failed, sqlite.Error)
        for call in (replica.propose(proposer, 30, 0, record(30)), replica.read_index(), waiter):
            with pytest.raises(LogUnavailable, match="stopped permanently"):
                await call


async def test_disk_failure_stops_the_replica_until_restart(tmp_path: Path) -> None:
    async with open_replica(tmp_path) as replica:
        proposer = await replica.register("test")
        replace_open_file(files(tmp_path / "wal")[0], "/dev/null")
        with pytest.raises(LogUnavailable):
            await replica.propose(proposer, 1, 0, record(1))
        assert isinstance(await replica.failed, LogUnavailable)
        with pytest.raises(LogUnavailable, match="cannot sync"):
            await replica.wait_applied(10**6)
    async with open_replica(tmp_path) as replica:
        assert (await replica.propose(proposer, 1, 0, record(1))).created


async def test_closing_the_log_stops_the_replica(tmp_path: Path) -> None:
    log, state = StandaloneLog.open(tmp_path / "wal"), StateMachine.open(tmp_path / "state", CLUSTER)
    async with asyncio.timeout(DEADLINE_SECONDS), Replica.open(log, state) as replica:
        await replica.register("test")
        await log.close()
        assert "closed" in str(await replica.failed)
    state.close()


async def test_closing_the_replica_fails_pending_waits(tmp_path: Path) -> None:
    async with open_replica(tmp_path) as replica:
        waiter = asyncio.create_task(replica.wait_applied(10**6))
        await asyncio.sleep(0)
    with pytest.raises(LogUnavailable, match="closed"):
        await waiter
    with pytest.raises(LogUnavailable, match="closed"):
        await replica.propose(1, 1, 0, record(1))
    assert not replica.failed.done()


PROPOSER_SCRIPT = """
import asyncio, sys
from pathlib import Path
from consensus.replica import Replica
from consensus.log.standalone import StandaloneLog
from consensus.state.machine import StateMachine
from tests.support.consensus.commands import record

async def main(directory, keep_bytes, proposer, sequence):
    log = StandaloneLog.open(directory / "wal", segment_bytes=16 * 1024)
    state = StateMachine.open(directory / "state", "c" * 32)
    async with Replica.open(log, state, keep_bytes=keep_bytes) as replica:
        proposer = proposer or await replica.register("killed")

        async def propose_forever():
            nonlocal sequence
            while True:
                sequence += 1
                number = sequence
                result = await replica.propose(proposer, number, 0, record(number % 1000))
                print(proposer, number, result.index, result.created, flush=True)

        await asyncio.gather(*(propose_forever() for _ in range(20)))

asyncio.run(main(Path(sys.argv[1]), *map(int, sys.argv[2:])))
"""


def propose_until_killed(
    directory: Path, lines: int, *, keep_bytes: int, proposer: int = 0, sequence: int = 0
) -> list[list[str]]:
    """Run a process that keeps 20 proposals in flight, kill it after `lines` results, and return all its results."""
    with subprocess.Popen(
        [sys.executable, "-c", PROPOSER_SCRIPT, str(directory), str(keep_bytes), str(proposer), str(sequence)],
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        assert process.stdout is not None
        output = [process.stdout.readline() for _ in range(lines)]
        process.kill()
        output += process.stdout.readlines()
    assert all(output[:lines]), "the process exited before it was killed"
    return [line.split() for line in output if line.endswith("\n")]


@pytest.mark.e2e
async def test_returned_results_survive_sigkill(tmp_path: Path) -> None:
    recorded: dict[int, tuple[int, bool]] = {}
    proposer, sequence = 0, 0
    for lines in (1, 60, 333, 1200):
        output = await asyncio.to_thread(
            propose_until_killed, tmp_path, lines, keep_bytes=64 * 1024, proposer=proposer, sequence=sequence
        )
        for proposer_id, sequence_number, index, created in output:
            proposer = int(proposer_id)
            recorded[int(sequence_number)] = (int(index), created == "True")
        sequence = max(recorded) + 100
        async with open_replica(tmp_path) as replica:
            retried = await asyncio.gather(
                *(
                    replica.propose(proposer, sequence_number, 0, record(sequence_number % 1000))
                    for sequence_number in recorded
                )
            )
            assert [(result.index, result.created) for result in retried] == list(recorded.values())
            assert replica.applied == replica.status.commit
    assert sum(created for _, created in recorded.values()) <= 1000


async def test_state_matches_the_log_after_sigkill(tmp_path: Path) -> None:
    await asyncio.to_thread(propose_until_killed, tmp_path, 100, keep_bytes=2**30)
    async with open_replica(tmp_path) as replica:
        assert replica.status.first_index == 1
    assert await hash_from_scratch(tmp_path) == hash_of(tmp_path / "state")
