"""Every member reaches the same state from a log that has every command, however it receives that log."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import msgpack
import pytest

from consensus.log.port import Entry
from consensus.state.commands.base import CommandResult
from consensus.state.commands.codec import COMMAND_TYPES
from consensus.state.read.view import StateReader
from tests.support.consensus.every_command import LogWriter, write_commands
from tests.support.consensus.state_node import open_state, snapshot_of


class AppliedLog(NamedTuple):
    """A log, with the results and the state of a member that has applied one entry at a time."""

    entries: list[Entry]
    results: list[CommandResult]
    state_hash: str
    reader: StateReader


@pytest.fixture(scope="module")
def log(tmp_path_factory: pytest.TempPathFactory) -> Iterator[AppliedLog]:
    with open_state(tmp_path_factory.mktemp("state")) as (state, reader):
        writer = LogWriter(state, reader)
        write_commands(writer)
        yield AppliedLog(writer.entries, writer.results, state.hash(), reader)


def test_one_batch_gives_the_same_results_and_state(log: AppliedLog, tmp_path: Path) -> None:
    with open_state(tmp_path) as (state, _):
        assert state.apply(log.entries) == log.results
        assert state.hash() == log.state_hash


def test_snapshot_and_the_rest_of_the_log_give_the_same_results_and_state(log: AppliedLog, tmp_path: Path) -> None:
    middle = len(log.entries) // 2
    with open_state(tmp_path / "sender") as (sender, _), open_state(tmp_path / "receiver") as (receiver, _):
        sender.apply(log.entries[:middle])
        receiver.install(snapshot_of(sender, tmp_path / "snapshot"))

        assert receiver.apply(log.entries[middle:]) == log.results[middle:]
        assert receiver.hash() == log.state_hash


def test_log_has_every_command_and_field(log: AppliedLog) -> None:
    encoded_fields = defaultdict[object, set[str]](set)
    for entry in log.entries:
        if not (entry.is_noop or entry.is_membership):
            command = msgpack.unpackb(entry.payload)["command"]
            encoded_fields[command.pop("type")].update(command)

    declared_fields = {kind.__struct_config__.tag: set(kind.__struct_fields__) for kind in COMMAND_TYPES}
    assert encoded_fields == declared_fields


def test_log_leaves_rows_in_every_table(log: AppliedLog) -> None:
    with log.reader.snapshot() as txn:
        for (table,) in txn.unobserved_rows("SELECT name FROM sqlite_schema WHERE type = 'table'"):
            assert txn.unobserved_rows(f"SELECT 1 FROM {table} LIMIT 1"), table
