"""No log entry does work in proportion to the state, its project or its repository. Work is counted in SQLite steps."""

from pathlib import Path

import msgpack
import pytest

from consensus.log.port import Entry
from consensus.state.apply import tombstones, usage
from consensus.state.commands.base import CommandResult
from consensus.state.commands.usage import RecordUsage, TrimUsage, UsageCount, UsageKind
from consensus.state.machine import StateMachine
from consensus.state.read.view import StateReader
from tests.support.consensus.every_command import APP, CI, START_MS, LogWriter, write_commands
from tests.support.consensus.filler import fill_state
from tests.support.consensus.state_node import open_state

LATER_MS = 2 * START_MS  # Nothing that has this time expires.


class CountingWriter(LogWriter):
    """A writer that records the number of SQLite steps of each entry."""

    def __init__(self, state: StateMachine, reader: StateReader) -> None:
        self.steps: list[int] = []
        state._connection.set_progress_handler(self._count, 1)
        super().__init__(state, reader)

    def _count(self) -> bool:
        self.steps[-1] += 1
        return False

    def _append(self, entry: Entry) -> CommandResult:
        self.steps.append(0)
        return super()._append(entry)


def apply_every_command(directory: Path, builds: int) -> CountingWriter:
    with open_state(directory) as (state, reader):
        fill_state(directory, (APP, CI), range(builds), LATER_MS)
        writer = CountingWriter(state, reader)
        write_commands(writer)
        return writer


def name_of(entry: Entry) -> str:
    return "membership" if entry.is_membership else str(msgpack.unpackb(entry.payload)["command"]["type"])


def test_no_command_takes_more_steps_in_a_larger_state(tmp_path: Path) -> None:
    added_builds = 20
    small = apply_every_command(tmp_path / "small", builds=2)
    large = apply_every_command(tmp_path / "large", builds=2 + added_builds)

    # A scan takes at least two steps per row. The steps of a lookup vary a little with the neighbouring rows.
    growing = [
        (name_of(entry), entry.index, few, many)
        for entry, few, many in zip(small.entries, small.steps, large.steps, strict=True)
        if many - few >= 2 * added_builds
    ]
    assert growing == []


def test_steps_of_a_batch_of_trimming_do_not_depend_on_the_rows_that_remain(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(usage, "MAX_TRIMMED_ROWS", 1)
    monkeypatch.setattr(tombstones, "_BATCH_SIZE", 1)

    def trim(rows: int) -> list[int]:
        directory = tmp_path / str(rows)
        counts = tuple(UsageCount(1, UsageKind.IMAGE_PULLS, "demo", APP.value, str(row), 1) for row in range(rows))
        with open_state(directory) as (state, reader):
            writer = CountingWriter(state, reader)
            fill_state(directory, (APP,), range(rows), LATER_MS)
            writer.propose(RecordUsage("file", 1, "eu-1", "eu", "store", START_MS, START_MS, counts))
            writer.propose(TrimUsage(2, ()))

            writer.steps.append(0)
            assert state.compact_tombstones(state.applied)
            return writer.steps[-2:]

    assert trim(rows=3) == trim(rows=10)
