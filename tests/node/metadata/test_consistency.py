"""Reads on a standalone node."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from consensus.log.port import Entry
from consensus.log.wal import Wal
from consensus.state.commands.base import Envelope
from consensus.state.commands.cluster import RegisterProposer
from consensus.state.commands.codec import encode
from consensus.state.machine import StateMachine
from consensus.state.read.view import ReadTxn, StateReader
from consensus.system import clock
from consensus.system.tasks import in_background
from node.errors import StateUnconfirmed
from node.metadata.consistency import StandaloneConsistency
from node.metadata.lease_reads import ReadMode, ReadOptions, read_options


@pytest.fixture
def state(tmp_path: Path) -> Iterator[StateMachine]:
    with closing(StateMachine.open(tmp_path / "state", "cluster")) as opened:
        yield opened


@pytest.fixture
def reader(tmp_path: Path, state: StateMachine) -> Iterator[StateReader]:
    with closing(StateReader(tmp_path / "state")) as opened:
        yield opened


def applied(txn: ReadTxn) -> int:
    return txn.applied


def noop_entry(index: int) -> Entry:
    return Entry(index, b"", is_noop=True)


def write_log(directory: Path, times_ms: list[int]) -> None:
    with closing(Wal.open(directory)) as wal:
        for time_ms in times_ms:
            wal.append([encode(Envelope(0, 0, 0, time_ms, RegisterProposer("a-proposer")))])


async def read_before_replay(reader: StateReader, log_dir: Path, options: ReadOptions) -> float:
    """Read with a staleness bound of a minute, and return the age of the result."""
    consistency = StandaloneConsistency(reader)
    watch = Mock(until_caught_up=asyncio.Event().wait)
    async with in_background(consistency.mark_stale_until_caught_up(watch, log_dir, 60)):
        await asyncio.sleep(0)
        read_options.set(options)
        await consistency.read(applied)
    return options.traces[0].age_seconds


async def test_standalone_read_uses_the_local_state(reader: StateReader, state: StateMachine) -> None:
    state.apply([noop_entry(1)])
    assert await StandaloneConsistency(reader).read(applied) == 1


async def test_query_error_propagates_and_closes_the_transaction(reader: StateReader, state: StateMachine) -> None:
    def query(txn: ReadTxn) -> int:
        raise LookupError(txn.applied)

    with pytest.raises(LookupError):
        await StandaloneConsistency(reader).read(query)
    state.apply([noop_entry(state.applied + 1)])
    assert await StandaloneConsistency(reader).read(applied) == state.applied


async def test_reads_are_marked_as_stale_until_the_log_is_replayed(reader: StateReader, tmp_path: Path) -> None:
    write_log(tmp_path / "wal", [clock.wall_ms()])
    consistency = StandaloneConsistency(reader)
    replayed = asyncio.Event()
    watch = Mock(until_caught_up=replayed.wait)
    marking = asyncio.create_task(consistency.mark_stale_until_caught_up(watch, tmp_path / "wal", 60))
    await asyncio.sleep(0)

    options = ReadOptions()
    read_options.set(options)
    await consistency.read(applied)
    assert [trace.mode for trace in options.traces] == [ReadMode.STALE]
    assert consistency.try_fast_read(lambda: Mock(value=1)) is None
    options.strict = True
    with pytest.raises(StateUnconfirmed):
        await consistency.read(applied)

    replayed.set()
    await marking
    await consistency.read(applied)
    assert len(options.traces) == 1
    assert consistency.try_fast_read(lambda: Mock(value=1)) == 1


async def test_state_that_lacks_an_old_write_is_not_served(reader: StateReader, tmp_path: Path) -> None:
    write_log(tmp_path / "wal", [clock.wall_ms() - 61_000, clock.wall_ms()])
    with pytest.raises(StateUnconfirmed, match="max_staleness_seconds"):
        await read_before_replay(reader, tmp_path / "wal", ReadOptions())


async def test_state_that_lacks_a_recent_write_authorizes_only_reads(reader: StateReader, tmp_path: Path) -> None:
    write_log(tmp_path / "wal", [clock.wall_ms() - 10_000])
    assert 10 <= await read_before_replay(reader, tmp_path / "wal", ReadOptions()) < 60
    with pytest.raises(StateUnconfirmed):
        await read_before_replay(reader, tmp_path / "wal", ReadOptions(writes=True))


async def test_old_state_that_lacks_nothing_is_served(reader: StateReader, state: StateMachine, tmp_path: Path) -> None:
    write_log(tmp_path / "wal", [1000])
    state.apply([noop_entry(1)])
    assert await read_before_replay(reader, tmp_path / "wal", ReadOptions()) == 0


async def test_old_state_is_not_served_if_the_log_is_corrupt(reader: StateReader, tmp_path: Path) -> None:
    write_log(tmp_path / "wal", [clock.wall_ms(), clock.wall_ms()])
    (segment,) = (tmp_path / "wal").glob("*.log")
    segment.write_bytes(segment.read_bytes().replace(b"a-proposer", b"b-proposer", 1))
    with pytest.raises(StateUnconfirmed, match="max_staleness_seconds"):
        await read_before_replay(reader, tmp_path / "wal", ReadOptions())
