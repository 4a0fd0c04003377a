"""The running hash of the log, and the state hash at the index of a `CheckState` command."""

from __future__ import annotations

from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from consensus.db import check, files
from consensus.db import hash as hashing
from consensus.db.check import StateCheck, read_check
from consensus.db.hash import log_hash_at
from consensus.log.port import Entry
from consensus.state.commands.base import Command, Envelope
from consensus.state.commands.cluster import CheckState, RegisterProposer
from consensus.state.commands.codec import encode
from consensus.state.read.view import StateReader
from consensus.system import sqlite
from tests.support.consensus.state_node import open_state, put, snapshot_of
from tests.support.waiting import eventually

CHECK_INDEX, LAST_INDEX = 100, 200


def entry(index: int, command: Command) -> Entry:
    return Entry(index, encode(Envelope(1, index, index - 1, 1, command)))


LOG = [
    Entry(1, encode(Envelope(0, 0, 0, 1, RegisterProposer("test")))),
    *(entry(index, put(b"%d" % index, "v1")) for index in range(2, CHECK_INDEX)),
    entry(CHECK_INDEX, CheckState()),
    *(entry(index, put(b"%d" % index, "v1")) for index in range(CHECK_INDEX + 1, LAST_INDEX)),
    Entry(LAST_INDEX, b"", is_noop=True),
]


def log_hashes(reader: StateReader) -> dict[int, str]:
    with reader.snapshot() as txn:
        found = {index: txn.inspect(partial(log_hash_at, index=index)) for index in range(LAST_INDEX + 2)}
    return {index: value for index, value in found.items() if value}


def finished_check(directory: Path) -> StateCheck:
    eventually(lambda: read_check(directory).hash)
    return read_check(directory)


def test_hashes_do_not_depend_on_batches_or_snapshots(tmp_path: Path) -> None:
    with (
        open_state(tmp_path / "a") as (stepwise, reader),
        open_state(tmp_path / "b") as (batched, batched_reader),
        open_state(tmp_path / "c") as (installed, installed_reader),
    ):
        states = {}
        for each in LOG:
            stepwise.apply([each])
            if each.index in (70, CHECK_INDEX):
                states[each.index] = stepwise.hash(), snapshot_of(stepwise, tmp_path / f"snapshot-{each.index}")
        assert [result.index for result in batched.apply(LOG)] == [each.index for each in LOG]
        installed.install(states[70][1])
        installed.apply(LOG[70:])
        assert [*log_hashes(reader)] == [64, 128, 192, LAST_INDEX]
        assert log_hashes(reader) == log_hashes(batched_reader) == log_hashes(installed_reader)
        checks = {(each.index, each.hash) for each in (finished_check(tmp_path / name) for name in "abc")}
        assert checks == {(CHECK_INDEX, states[CHECK_INDEX][0])}
    with open_state(tmp_path / "a"):
        assert read_check(tmp_path / "a") == StateCheck()


def test_log_hash_covers_entries_without_effect_and_old_values_are_dropped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hashing, "LOG_HASHES_KEPT", 2)
    with open_state(tmp_path / "a") as (first, first_reader), open_state(tmp_path / "b") as (second, second_reader):
        first.apply(LOG)
        second.apply([*LOG[:-1], Entry(LAST_INDEX, LOG[-2].payload)])  # The last entry is a retry.
        ours, theirs = log_hashes(first_reader), log_hashes(second_reader)
    assert {index: ours[index] == theirs[index] for index in ours} == {128: True, 192: True, LAST_INDEX: False}


def test_state_hash_covers_the_bytes_of_manifests(tmp_path: Path) -> None:
    with open_state(tmp_path) as (state, _):
        state.apply(LOG[:3])
        before = state.hash()
        with closing(sqlite.connect(files.current(tmp_path))) as connection, connection:
            connection.execute("UPDATE contents SET bytes = x'00'")
        assert state.hash() != before


def test_slow_check_delays_neither_apply_nor_a_later_check(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(check, "STEPS_PER_PAUSE", 1)
    monkeypatch.setattr(check, "PAUSE_SECONDS", 3600)
    with open_state(tmp_path) as (state, _):
        state.apply(LOG)
        assert (read_check(tmp_path).index, read_check(tmp_path).hash) == (CHECK_INDEX, "")
        monkeypatch.setattr(check, "STEPS_PER_PAUSE", 10**9)
        state.apply([entry(LAST_INDEX + 1, CheckState())])
        assert finished_check(tmp_path).hash == state.hash()
