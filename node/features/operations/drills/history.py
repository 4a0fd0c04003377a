"""The history of drills, as the CLI, the console and the evidence show it: one row for each run, and a chart."""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import suppress
from typing import Literal, NamedTuple

from node.features.operations.drills.run_events import reason_of
from node.features.operations.drills.schemas import PULL_RTO_LABEL, PUSH_RTO_LABEL, DrillRun, DrillState, DrillSummary
from node.plotting import Axis, round_step
from node.schemas.api import Time
from node.schemas.base import Schema

PLOT_WIDTH = 480
PLOT_HEIGHT = 140
MAX_MARK_WIDTH = 28
MAX_STEPS = 4


class HistoryRow(Schema, frozen=True, kw_only=True):
    """One run. A figure that was not measured is null, and so is an objective that the drill does not have.

    Attributes:
        region: The regions of the faults, separated by commas.
        passed: The verdict, or null if the run was skipped or is still running.
        reason: Why the run was skipped or has not passed, or "".
        uses_dns: Whether the recovery times include DNS, if that is known.
    """

    id: str
    drill: str
    region: str
    started: Time
    started_by: str
    state: DrillState
    passed: bool | None
    pull_rto_seconds: float | None
    push_rto_seconds: float | None
    pull_rto_objective_seconds: float | None
    push_rto_objective_seconds: float | None
    rpo_seconds: float | None
    lost_tags: int | None
    reason: str
    uses_dns: bool | None = None


class Mark(NamedTuple):
    """One run in a chart. `y` and `objective_y` count from the top of the plot, and are None without a value."""

    row: HistoryRow
    seconds: float | None
    objective_seconds: float | None
    x: float
    y: float | None
    objective_y: float | None

    @property
    def is_missed(self) -> bool:
        """Whether the recovery took longer than its objective allows."""
        return self.seconds is not None and self.objective_seconds is not None and self.seconds > self.objective_seconds


class Chart(NamedTuple):
    """The recovery times of pulls or of pushes, oldest first. `ticks` maps seconds to their positions."""

    title: str
    marks: list[Mark]
    mark_width: float
    ticks: dict[float, float]
    width: int = PLOT_WIDTH
    height: int = PLOT_HEIGHT


def history_row(run: DrillRun) -> HistoryRow:
    """Return the row of a run."""
    report = run.progress.report
    return HistoryRow(
        id=run.id,
        drill=run.progress.drill,
        region=",".join(run.progress.regions),
        started=run.started,
        started_by=run.started_by,
        state=run.state,
        passed=None if run.state in ("running", "skipped") else run.state == "passed",
        pull_rto_seconds=report.pull_rto_seconds if report else None,
        push_rto_seconds=report.push_rto_seconds if report else None,
        pull_rto_objective_seconds=_objective_seconds(report, PULL_RTO_LABEL),
        push_rto_objective_seconds=_objective_seconds(report, PUSH_RTO_LABEL),
        rpo_seconds=report.rpo_seconds if report else None,
        lost_tags=report.lost_tags if report else None,
        reason=reason_of(run),
        uses_dns=report.uses_dns if report else None,
    )


def recovery_charts(rows: Sequence[HistoryRow]) -> list[Chart]:
    """Return the charts of the runs that have ended, or none if there is no such run. `rows` are newest first."""
    ended = [row for row in reversed(rows) if row.passed is not None]
    return [_chart("pull", ended), _chart("push", ended)] if ended else []


def _objective_seconds(report: DrillSummary | None, label: str) -> float | None:
    """Parse a limit such as "20 s". The stored summaries have it only in that form."""
    for objective in report.objectives if report else ():
        if objective.name == label:
            with suppress(ValueError):
                seconds = float(objective.limit.removesuffix(" s"))
                return seconds if math.isfinite(seconds) and 0 <= seconds <= 1e9 else None
    return None


def _chart(kind: Literal["pull", "push"], rows: Sequence[HistoryRow]) -> Chart:
    if kind == "pull":
        values = [(row.pull_rto_seconds, row.pull_rto_objective_seconds) for row in rows]
    else:
        values = [(row.push_rto_seconds, row.push_rto_objective_seconds) for row in rows]

    highest = max(1, *(seconds or 0 for pair in values for seconds in pair))
    step = round_step(highest / MAX_STEPS)
    vertical = Axis(step * math.ceil(highest / step), 0, PLOT_HEIGHT)
    horizontal = Axis(-0.5, len(rows) - 0.5, PLOT_WIDTH)

    marks = []
    for number, (row, (seconds, objective)) in enumerate(zip(rows, values, strict=True)):
        y = None if seconds is None else vertical.position(seconds)
        objective_y = None if objective is None else vertical.position(objective)
        marks.append(Mark(row, seconds, objective, horizontal.position(number), y, objective_y))

    title = PULL_RTO_LABEL if kind == "pull" else PUSH_RTO_LABEL
    return Chart(title, marks, min(MAX_MARK_WIDTH, 0.6 * PLOT_WIDTH / len(rows)), vertical.ticks(step))
