"""The events that a running drill derives from its probes."""

from __future__ import annotations

import pytest

from chaos.drills.analysis import RunRecord
from chaos.drills.probes import Attempt
from chaos.drills.timeline import Timeline
from node.features.operations.drills.schemas import MAX_EVENTS


@pytest.mark.parametrize("interval_seconds", [1, 3, 21])
def test_outages_do_not_depend_on_when_they_are_observed(interval_seconds: int) -> None:
    attempts = []
    for quarter in range(1, 80):
        time = quarter / 4
        attempts.append(Attempt("eu", "pull", "eu", time - 0.1, time, "refused" if time == 3 else ""))
        if time <= 5 or time == 8 or 11 <= time <= 16:  # A single success does not end an outage.
            attempts.append(Attempt("eu", "push", "eu", time - 0.1, time))

    timeline = Timeline(0)
    for now in range(interval_seconds, 25, interval_seconds):
        timeline.observe_attempts("eu", [attempt for attempt in attempts if attempt.end <= now], RunRecord(0, 20), now)
    assert [(event.seconds, event.type, event.probe) for event in timeline.events] == [
        (2.75, "failing", "eu pulls"),
        (3.25, "recovered", "eu pulls"),
        (5, "failing", "eu pushes"),
        (11, "recovered", "eu pushes"),
        (16, "failing", "eu pushes"),
    ]
    assert [event.failed_requests for event in timeline.events if event.type == "recovered"] == [1, 0]


def test_full_timeline_says_that_events_are_omitted() -> None:
    timeline = Timeline(0)
    for time in range(2 * MAX_EVENTS):
        timeline.add(time, "phase", "waiting")
    assert len(timeline.events) == MAX_EVENTS
    assert "omitted" in timeline.events[-1].text
