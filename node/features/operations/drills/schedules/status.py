"""The states of the schedules and the last drill that a person started, for `get`, `doctor` and the metrics."""

from __future__ import annotations

from typing import Literal

from consensus.model.drills import RUN_KIND
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.access import Action
from node.features.operations.drills.metrics import DRILL_FAILED, DRILL_LAST_SUCCESS, DRILL_OVERDUE
from node.features.operations.drills.runs import runs_of_schedule
from node.features.operations.drills.schedules.kinds import DRILL_SCHEDULE, drillable_regions, region_problem
from node.features.operations.drills.schedules.records import (
    SCHEDULE_RECORDS,
    Outcome,
    Schedule,
    all_schedules,
    started_ms,
    why_failed,
)
from node.management.controllers import Controller, ControllerContext
from node.management.operation import operation
from node.management.services import Services
from node.schemas.api import ApiRequest
from node.schemas.base import Schema

MAX_MANUAL_RUNS = 20  # The number of people's runs that are searched for a result.


class DrillWarning(Schema, frozen=True):
    """A problem that does not make a schedule fail, and its remedy."""

    problem: str
    fix: str


class DrillScheduleState(Schema, frozen=True, kw_only=True):
    """The next and the last run of a schedule. Times are Unix times in milliseconds, or 0.

    Attributes:
        state: "waiting" if a run is due and has not begun.
        next_run: `next_run_ms` as a text in the schedule's time zone.
        obstacle: The reason why that run could not begin so far.
        last_result: The state of the last run, which has the id `last_run`.
        last_reason: The reason why that run was skipped or has failed.
        failed: Whether the last run that has passed or failed has failed.
        overdue: Whether a run was missed, or two were skipped, since one has begun.
        error: The description of those two problems, or "".
    """

    name: str
    state: Literal["scheduled", "waiting", "running"]
    next_run: str
    next_run_ms: int
    next_region: str
    obstacle: str
    last_result: str
    last_region: str
    last_run: str
    last_reason: str
    last_success_ms: int
    failed: bool
    overdue: bool
    error: str
    warnings: tuple[DrillWarning, ...]


class ManualDrillState(Schema, frozen=True):
    """The drills that people have started. `failure` describes the last one with a result, if that has failed."""

    failure: str
    last_success_ms: int


class DrillStates(Schema, frozen=True):
    """The state of every schedule. `manual` is null until a drill that a person started has had a result."""

    items: tuple[DrillScheduleState, ...]
    manual: ManualDrillState | None


@operation("GET", "/drill-schedules", Action.INSPECT)
async def list_drill_schedules(services: Services, _: ApiRequest) -> DrillStates:
    """Show the next run and the last result of each drill schedule, and of the drills that people start."""
    return await services.read(_read_states)


async def report_drills(context: ControllerContext) -> None:
    """Keep the metrics up to date."""
    try:
        async for _ in context.watch(DRILL_SCHEDULE, SCHEDULE_RECORDS.name, RUN_KIND):
            _report(await context.read_local(_read_states))
    finally:
        _report(DrillStates((), None))  # The next leader reports them.


def _report(states: DrillStates) -> None:
    failed = {state.name: state.failed for state in states.items}
    last_success = {state.name: state.last_success_ms / 1000 for state in states.items}
    if states.manual:
        failed[""] = bool(states.manual.failure)
        last_success[""] = states.manual.last_success_ms / 1000

    DRILL_FAILED.replace_series(failed)
    DRILL_LAST_SUCCESS.replace_series(last_success)
    DRILL_OVERDUE.replace_series({state.name: state.overdue for state in states.items})


def _read_states(txn: ReadTxn) -> DrillStates:
    existing = drillable_regions(txn)
    return DrillStates(tuple(_state_of(schedule, existing) for schedule in all_schedules(txn)), _manual_state(txn))


def _state_of(schedule: Schedule, existing: set[str]) -> DrillScheduleState:
    record = schedule.record
    last = record.last or Outcome("", "", "")
    now_ms = clock.cluster_ms()
    state: Literal["scheduled", "waiting", "running"] = "waiting" if schedule.due_ms <= now_ms else "scheduled"
    if record.running:
        state = "running"

    errors = [record.failure] if record.failure else []
    warnings = []
    if record.is_overdue:
        errors.append(f"it is overdue, because {record.skips} of its runs did not start ({last.reason})")
    elif last.state == "skipped":
        warnings.append(DrillWarning(f"its last run was skipped: {last.reason}", "Remove that cause before the next."))
    if problem := region_problem(schedule.spec, existing):
        warnings.append(DrillWarning(f"it cannot run, because {problem}", "Add regions, or change the schedule."))

    return DrillScheduleState(
        name=schedule.name,
        state=state,
        next_run=schedule.spec.format_time(schedule.due_ms),
        next_run_ms=schedule.due_ms,
        next_region=schedule.next_region(existing),
        obstacle=record.obstacle,
        last_result=last.state,
        last_region=last.region,
        last_run=last.run,
        last_reason=last.reason,
        last_success_ms=0 if clock.is_future(record.last_success_ms, now_ms) else record.last_success_ms,
        failed=bool(record.failure),
        overdue=record.is_overdue,
        error="; ".join(errors),
        warnings=tuple(warnings),
    )


def _manual_state(txn: ReadTxn) -> ManualDrillState | None:
    """A run that its runner has aborted on request, as after Ctrl-C, has no result."""
    results = []
    for run in runs_of_schedule(txn, "", MAX_MANUAL_RUNS):
        has_lost_runner = run.state == "interrupted" and run.progress.report is None
        if run.state in ("passed", "failed") or has_lost_runner:
            results.append(run)
    if not results:
        return None

    last = results[0]
    reason = why_failed(last)
    failure = f"the last drill of {last.started_by}, {last.progress.drill} ({last.id}), failed: {reason}"
    successes_ms = [started_ms(run) for run in results if run.state == "passed"]
    return ManualDrillState(failure if reason else "", max(successes_ms, default=0))


REPORTER = Controller("drill-report", report_drills, needs_store=False)
