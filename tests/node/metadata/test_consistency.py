"""Reads on a standalone node."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from consensus.log.port import Entry
from consensus.state.machine import StateMachine
from consensus.state.view import ReadTxn, StateReader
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
    consistency = StandaloneConsistency(reader)
    replayed = asyncio.Event()
    watch = Mock(until_caught_up=replayed.wait)
    marking = asyncio.create_task(consistency.mark_stale_until_caught_up(watch, tmp_path / "state"))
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
