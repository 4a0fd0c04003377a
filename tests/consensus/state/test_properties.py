"""Property tests: any sequence of commands preserves the invariants, and the log alone determines the state."""

import tempfile
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from itertools import pairwise
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from consensus.db import files
from consensus.db.reader import open_reader
from consensus.log.port import Entry
from consensus.state.commands.base import Command, CommandResult, Envelope, ResultReason, ResultStatus
from consensus.state.commands.cluster import RaiseClusterVersion
from consensus.state.commands.codec import decode, encode
from consensus.state.machine import StateMachine
from consensus.version import INITIAL_CLUSTER_VERSION, MAX_CLUSTER_VERSION
from tests.support.consensus import invariants
from tests.support.consensus.any_command import ENVELOPES
from tests.support.consensus.strategies import logs
from tests.support.seeds import examples

pytestmark = pytest.mark.e2e


@contextmanager
def temporary_state() -> Iterator[tuple[StateMachine, Path]]:
    with tempfile.TemporaryDirectory() as directory:
        state = StateMachine.open(Path(directory) / "state", "cluster")
        try:
            yield state, Path(directory) / "state"
        finally:
            state.close()


def apply_each(entries: Sequence[Entry]) -> tuple[list[CommandResult], str]:
    """Apply the entries one at a time, checking all invariants after each. Return the results and the state hash."""
    with temporary_state() as (state, directory):
        path = files.current(directory)
        assert path is not None
        connection = files.open_reader(path)
        results = []
        before = invariants.mod_indexes(connection)
        for entry in entries:
            results += state.apply([entry])
            invariants.check(connection)
            after = invariants.mod_indexes(connection)
            invariants.check_progress(before, after)
            check_result(results[-1], entry, changed_rows(before, after))
            before = after
        connection.close()
        return results, state.hash()


def changed_rows(before: invariants.ModIndexes, after: invariants.ModIndexes) -> bool:
    return before != after


def check_result(result: CommandResult, entry: Entry, changed: bool) -> None:
    assert result.mod_index <= result.index <= entry.index
    if changed:
        assert (result.status, result.index, result.mod_index) == (ResultStatus.DONE, entry.index, entry.index)
    assert not (result.created and result.status is not ResultStatus.DONE)


@settings(max_examples=examples(60))
@given(logs(), st.data())
def test_state_is_independent_of_batching_compaction_and_restarts(entries: list[Entry], data: st.DataObject) -> None:
    results, expected = apply_each(entries)
    boundaries = sorted(data.draw(st.sets(st.integers(0, len(entries)), max_size=4)) | {0, len(entries)})
    with temporary_state() as (state, directory):
        batched_results: list[CommandResult] = []
        for start, end in pairwise(boundaries):
            batched_results += state.apply(entries[start:end])
            if data.draw(st.booleans()):  # Each node decides for itself when to compact tombstones.
                state.compact_tombstones(data.draw(st.integers(0, end)))
            if data.draw(st.booleans()):
                state.close()
                state = StateMachine.open(directory, "cluster")
                assert state.applied == end
        assert batched_results == results
        assert state.hash() == expected
        state.close()


@settings(max_examples=examples(60))
@given(logs())
def test_everything_that_a_tag_reaches_exists(entries: list[Entry]) -> None:
    with temporary_state() as (state, directory), closing(open_reader(directory)) as connection:
        for entry in entries:
            before = invariants.incomplete_tags(connection)
            state.apply([entry])
            is_sparse = not entry.is_noop and getattr(decode(entry.payload).command, "sparse", False)
            if not is_sparse:
                assert invariants.incomplete_tags(connection) <= before


@settings(max_examples=examples(60))
@given(logs(), st.data())
def test_duplicate_proposal_changes_nothing_and_returns_the_same_result(
    entries: list[Entry], data: st.DataObject
) -> None:
    with temporary_state() as (state, directory):
        results = dict(zip([entry.index for entry in entries], state.apply(entries), strict=True))
        path = files.current(directory)
        assert path is not None
        connection = files.open_reader(path)
        before = visible_rows(path)
        repeated = data.draw(st.sampled_from([entry for entry in entries if not entry.is_noop]))
        (result,) = state.apply([Entry(len(entries) + 1, repeated.payload)])
        first = results[repeated.index]
        if result.index == len(entries) + 1:
            is_registration = result.status is ResultStatus.DONE and result.created
            assert is_registration or result.reason in (
                ResultReason.ALREADY_ACKNOWLEDGED,
                ResultReason.PROPOSER_UNKNOWN,
            )
        elif first.reason is not ResultReason.ALREADY_ACKNOWLEDGED:
            assert result == first
        assert visible_rows(path) == before
        invariants.check(connection)
        connection.close()


@settings(max_examples=examples(60))
@given(logs(), st.lists(st.tuples(ENVELOPES, st.integers(0, 4)), min_size=5, max_size=15))
def test_any_command_that_encodes_can_be_applied(
    entries: list[Entry], envelopes: list[tuple[Envelope[Command], int]]
) -> None:
    """The exceptions are a cluster version that this build does not support, and a command of a later version than
    the cluster's. Apply has to stop at both.
    """
    entries = list(entries)
    for sequence, (envelope, has_session) in enumerate(envelopes, 1000):
        command = envelope.command
        if isinstance(command, RaiseClusterVersion):
            command = RaiseClusterVersion(min(command.version, MAX_CLUSTER_VERSION))
        if command.since > INITIAL_CLUSTER_VERSION:
            raise_version = Envelope(1, sequence + 1000, 0, 0, RaiseClusterVersion(command.since))
            entries.append(Entry(len(entries) + 1, encode(raise_version)))
        session = {"proposer": 1, "sequence": sequence, "acknowledged": 0} if has_session else {}
        entries.append(Entry(len(entries) + 1, encode(replace(envelope, command=command, **session))))
    apply_each(entries)


def visible_rows(path: Path) -> list[tuple[object, ...]]:
    """Return all rows except those that track client sessions, log time and the hash of the log."""
    connection = files.open_reader(path)
    query = (
        "SELECT name FROM sqlite_schema WHERE type = 'table'"
        " AND name NOT IN ('meta', 'proposers', 'results', 'log_hashes')"
    )
    tables = connection.execute(query).fetchall()
    rows = [row for (table,) in tables for row in connection.execute(f"SELECT * FROM {table}")]
    connection.close()
    return rows
