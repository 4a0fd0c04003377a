"""The records of each schedule in the log: its next run, the claim on that run, and its results."""

from __future__ import annotations

from collections.abc import Collection
from datetime import datetime
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from consensus.state.commands.resources import ResourceWrite
from consensus.state.read.internal_kinds import InternalKind
from consensus.state.read.resources import get_resource, list_resources
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.features.operations.drills.run_events import reason_of
from node.features.operations.drills.runs import get_run, started_by_schedule
from node.features.operations.drills.schedules.kinds import DRILL_SCHEDULE, DrillSchedule
from node.features.operations.drills.schemas import MAX_ERROR_LENGTH, DrillRun

OVERDUE_SKIPS = 2
MAX_CLOCK_STEP_MS = 86_400_000  # A clock that is set back by up to this much repeats no run.


class Claim(msgspec.Struct, frozen=True):
    """One attempt to start a run. Only `member` may start it. `id` is also that of the runner's credential."""

    id: str
    member: str
    region: str


class Outcome(msgspec.Struct, frozen=True):
    """The state of the run that has changed last, and the reason if it has not passed."""

    run: str
    state: str
    region: str
    reason: str = ""


class ScheduleRecord(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The progress of a schedule. Times are Unix times in milliseconds.

    Attributes:
        timing: The cron expression and the time zone to which `after_ms` applies.
        after_ms: The next run is the first one after this time.
        run_id: The id of the next run. All attempts share it, so the run can begin only once.
        attempt_ms: The time at which the last attempt to start that run began or was refused, or 0.
        obstacle: The reason why that run is due and has not begun.
        running: The id of the run that has begun and whose end is not recorded here yet, or "".
        drilled: The regions that have had a run, the most recent one last.
        failure: The description of the last run that has passed or failed, if it has failed.
        skips: The number of runs that were skipped or missed since one has begun.
        has_missed: Whether one of those was never attempted.
    """

    timing: str = ""
    after_ms: int = 0
    run_id: str = ""
    claim: Claim | None = None
    attempt_ms: int = 0
    obstacle: str = ""
    running: str = ""
    drilled: tuple[str, ...] = ()
    last: Outcome | None = None
    failure: str = ""
    last_success_ms: int = 0
    skips: int = 0
    has_missed: bool = False

    @property
    def is_overdue(self) -> bool:
        """Whether the runs keep being skipped, or one was missed."""
        return self.has_missed or self.skips >= OVERDUE_SKIPS

    def postponed(self, obstacle: str) -> ScheduleRecord:
        """Return the record after an attempt that was refused."""
        return replace(self, claim=None, attempt_ms=clock.cluster_ms(), obstacle=obstacle[:MAX_ERROR_LENGTH])

    def with_result(self, run: DrillRun) -> ScheduleRecord:
        """Return the record with the current state of its latest run. A stopped run proves nothing either way."""
        region = ", ".join(run.progress.regions)
        reason = why_failed(run)
        running = run.id if run.state == "running" else ""
        record = replace(self, running=running, last=Outcome(run.id, run.state, region, reason))
        if run.state == "passed":
            return replace(record, failure="", last_success_ms=started_ms(run))
        if reason:
            return replace(record, failure=f"its last drill, in {region}, failed: {reason}")
        return record


SCHEDULE_RECORDS = InternalKind("DrillScheduleStatus", ScheduleRecord)  # One for each schedule.


class Schedule(NamedTuple):
    """A schedule with its record.

    Attributes:
        version: The version of the record, or 0 if there is none yet.
        next_run: The run with the id `record.run_id`, once it has begun.
    """

    name: str
    spec: DrillSchedule
    record: ScheduleRecord
    version: int
    next_run: DrillRun | None

    @property
    def principal(self) -> str:
        """The name of the account of its runs."""
        return started_by_schedule(self.name)

    @property
    def timing(self) -> str:
        """The fields that determine when runs are due."""
        return f"{self.spec.schedule} {self.spec.time_zone}"

    @property
    def is_record_outdated(self) -> bool:
        """Whether the record's times belong to other fields, or come from a clock that was far ahead."""
        is_far_ahead = self.record.after_ms > clock.cluster_ms() + MAX_CLOCK_STEP_MS
        return self.record.timing != self.timing or is_far_ahead

    @property
    def due_ms(self) -> int:
        """The Unix time at which the next run is due."""
        return self.spec.next_time_ms(clock.cluster_ms() if self.is_record_outdated else self.record.after_ms)

    def next_region(self, existing: Collection[str]) -> str:
        """Return the region that has gone longest without a run, or "" if there is none.

        A region keeps its turn after a skip. Once the schedule is overdue, the next region is tried, so that an
        obstacle in one region does not stop the drills of all.
        """
        regions = self.spec.regions_among(existing)
        drilled = self.record.drilled
        order = [region for region in regions if region not in drilled]
        order += [region for region in drilled if region in regions]
        return order[self.record.skips // OVERDUE_SKIPS % len(order)] if order else ""

    def write(self, record: ScheduleRecord) -> ResourceWrite:
        """Return the write that replaces the record, unless it has changed in the meantime."""
        return SCHEDULE_RECORDS.write(self.name, record, self.version)


def all_schedules(txn: ReadTxn) -> list[Schedule]:
    """Return the schedules in the order of their names."""
    schedules = []
    for resource in list_resources(txn, DRILL_SCHEDULE.name):
        spec = msgspec.json.decode(resource.spec, type=DrillSchedule)
        stored = get_resource(txn, SCHEDULE_RECORDS.name, resource.name)
        record = SCHEDULE_RECORDS.decode(stored.spec) if stored else ScheduleRecord()
        version = stored.version if stored else 0
        schedules.append(Schedule(resource.name, spec, record, version, get_run(record.run_id, txn)))
    return schedules


def started_ms(run: DrillRun) -> int:
    """Return the Unix time at which a run began."""
    return round(1000 * datetime.fromisoformat(run.started).timestamp())


def why_failed(run: DrillRun) -> str:
    """Return the reason why a run has failed or was interrupted, or "" in any other state."""
    if run.state not in ("failed", "interrupted"):
        return ""
    return reason_of(run)[:MAX_ERROR_LENGTH] or "see its report"
