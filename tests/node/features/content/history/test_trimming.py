"""Events are trimmed by age and by count, and trimming waits for slow controllers up to a limit."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any, cast

import pytest

from consensus.model.history import HistorySettings
from consensus.model.rules import SETTINGS_KIND
from consensus.state.commands.base import Command
from consensus.state.commands.events import SaveCursor, TrimEvents
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.features.content.history import trimming
from node.features.content.history.trimming import Trim, plan_trim, trim_events
from node.management.controllers import Controller, ControllerContext
from node.telemetry import metrics
from tests.support.consensus.state_node import StateNode
from tests.support.consensus.timeline import DAY_MS, START_MS, Timeline

RETENTION_MS = 1000 * HistorySettings().event_retention_seconds
CONTROLLERS = tuple(Controller(name, trim_events) for name in ("slow", "fast", "without-cursor"))


@pytest.fixture
def state(tmp_path: Path) -> Iterator[Timeline]:
    with closing(StateNode(tmp_path / "state")) as node:
        yield Timeline(node)


class OnePass:
    """A controller context that lets the controller run once on a `Timeline`."""

    controllers = CONTROLLERS

    def __init__(self, state: Timeline, *, is_clock_in_sync: bool) -> None:
        self._state, self._is_clock_in_sync = state, is_clock_in_sync

    async def watch(self, *_: object) -> AsyncIterator[None]:
        yield

    async def read_local(self, query: Callable[[ReadTxn], Any]) -> Any:
        return self._state.read(query)

    async def propose_or_raise(self, command: Command) -> None:
        self._state.apply(command)

    async def is_clock_in_sync(self) -> bool:
        return self._is_clock_in_sync


def add_events(state: Timeline, *days: int) -> None:
    """Create one event on each of these days."""
    for day in days:
        state.now_ms = START_MS + day * DAY_MS
        state.put_resource("Toy", b"{}", f"toy-{state.cursor()}")


def limit_events(state: Timeline, max_events: int) -> int:
    """Set a history policy without a rollback window, which creates one event, and return its version."""
    policy = {"max_events": max_events, "rollback_window_seconds": 0}
    return state.put_resource(SETTINGS_KIND, json.dumps({"history": policy}).encode())


def plan(state: Timeline, now_ms: int = START_MS) -> Trim | None:
    return state.read(lambda txn: plan_trim(txn, CONTROLLERS, now_ms))


def test_events_are_trimmed_by_age(state: Timeline) -> None:
    assert plan(state) is None
    add_events(state, 0, 0, 1, 2)
    assert plan(state, START_MS + RETENTION_MS) is None
    assert plan(state, START_MS + RETENTION_MS + 1) == Trim(TrimEvents(2, 0), {})
    state.apply(TrimEvents(2, 0))
    assert plan(state, START_MS + RETENTION_MS + 1) is None
    assert plan(state, START_MS + 2 * RETENTION_MS) == Trim(TrimEvents(4, 0), {})


def test_events_are_trimmed_by_count_in_batches(state: Timeline, monkeypatch: pytest.MonkeyPatch) -> None:
    version = limit_events(state, 3)
    add_events(state, 0, 0)
    assert plan(state) is None
    add_events(state, 0, 0, 0)
    assert plan(state) == Trim(TrimEvents(3, version), {})
    monkeypatch.setattr(trimming, "BATCH_SIZE", 2)
    assert plan(state) == Trim(TrimEvents(2, version), {})


def test_events_in_the_rollback_window_are_not_trimmed_by_count(state: Timeline) -> None:
    version = state.put_resource(SETTINGS_KIND, b'{"history": {"max_events": 1}}')
    add_events(state, 0, 1, 1, 1, 1)
    window_ms = 1000 * HistorySettings().rollback_window_seconds
    assert plan(state, START_MS + window_ms - 1) is None
    assert plan(state, START_MS + window_ms) == Trim(TrimEvents(2, version), {})


def test_wrong_times_neither_block_trimming_nor_trim_recent_events(state: Timeline) -> None:
    add_events(state, 0, 2000, 0, 50, -2000, 50)
    assert plan(state, START_MS + RETENTION_MS + 1) == Trim(TrimEvents(3, 0), {})


def test_trimming_by_age_waits_for_a_slow_controller_up_to_a_limit(state: Timeline) -> None:
    add_events(state, 0, 0, 0, 1)
    for name, cursor in {"slow": 1, "fast": 4, "removed": 0}.items():
        state.apply(SaveCursor(name, cursor))
    limit_ms = START_MS + RETENTION_MS + 1000 * trimming.MAX_WAIT_SECONDS
    assert plan(state, limit_ms) == Trim(TrimEvents(1, 0), {})
    assert plan(state, limit_ms + 1) == Trim(TrimEvents(3, 0), {"slow": 2})


def test_trimming_by_count_waits_for_a_slow_controller_up_to_a_limit(state: Timeline) -> None:
    version = limit_events(state, 2)
    state.apply(SaveCursor("slow", 0))
    add_events(state, 0, 0, 0)
    assert plan(state) is None
    for cursor in (1, 2):  # Each missed event is reported once.
        add_events(state, 0)
        assert plan(state) == Trim(TrimEvents(cursor, version), {"slow": 1})
        state.apply(TrimEvents(cursor, version))
    state.apply(SaveCursor("slow", 6))
    assert plan(state) == Trim(TrimEvents(4, version), {})


async def test_controller_raises_an_alarm_for_missed_events_and_needs_a_correct_clock(
    state: Timeline, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(trimming, "BATCH_SIZE", 2)
    monkeypatch.setattr(clock, "wall_ms", lambda: START_MS + 2 * RETENTION_MS)
    add_events(state, 0, 0, 0, 0, 0, 179)
    state.apply(SaveCursor("slow", 2))
    missed = metrics.CONTROLLER_MISSED_EVENTS.labels("slow")._value
    before = missed.get()
    await trim_events(cast(ControllerContext, OnePass(state, is_clock_in_sync=False)))
    assert len(state.events()) == 6
    await trim_events(cast(ControllerContext, OnePass(state, is_clock_in_sync=True)))
    assert [each.cursor for each in state.events()] == [6]
    assert missed.get() - before == 3
    alarms = [vars(each) for each in caplog.records if each.message == "controller_missed_events"]
    assert [(each["levelname"], each["controller"], each["events"]) for each in alarms] == [
        ("ERROR", "slow", 2),
        ("ERROR", "slow", 1),
    ]
