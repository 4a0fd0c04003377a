"""The leader's job that claims the runs of schedules, skips those that cannot start, and follows their results.

All of its progress is in the log, so a new leader continues where the last one stopped.
"""

from __future__ import annotations

import math
from itertools import islice, takewhile

from msgspec.structs import replace

from consensus.model.drills import CANARY_REPOSITORY, RUN_KIND
from consensus.model.members import Member
from consensus.state.commands.base import Command
from consensus.state.commands.drills import RecordDrill
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.read.cluster import get_membership
from consensus.state.read.resources import list_resources
from consensus.state.read.view import ReadTxn
from consensus.system import clock, entropy
from consensus.version import SCHEDULED_DRILLS_VERSION
from node.access import ALL_REPOSITORIES, Action
from node.auth.job_accounts import JOB_ACCOUNT, JOB_ACCOUNTS, JobAccount
from node.features.operations.drills.process import MAX_RUN_SECONDS
from node.features.operations.drills.runs import get_run, new_run_id, running_run, skip_change
from node.features.operations.drills.schedules.kinds import DRILL_SCHEDULE, drillable_regions, region_problem
from node.features.operations.drills.schedules.launch import START_SECONDS, StartScheduledDrill, start_scheduled_drill
from node.features.operations.drills.schedules.records import (
    SCHEDULE_RECORDS,
    Claim,
    Outcome,
    Schedule,
    ScheduleRecord,
    all_schedules,
)
from node.features.operations.drills.schemas import DrillRun
from node.features.operations.drills.start import DRAINING_SCENARIOS
from node.management.controllers import Controller
from node.management.operation import PREFIX
from node.management.scheduler import ScheduledJob

CALL_INTERVAL_MS = 5000  # The claimed member is called again until it has begun or refused the run.
ATTEMPTS_PER_WINDOW = 12
MIN_RETRY_MS = 15_000
MAX_COUNTED_RUNS = 1000


class DrillScheduleJob(ScheduledJob):
    """Makes at most one change in each step. Each change is conditional on the record from which it was derived."""

    topics = (DRILL_SCHEDULE, SCHEDULE_RECORDS.name, RUN_KIND)

    async def step(self) -> float:
        """See `ScheduledJob.step`."""
        context = self.context
        if command := await context.read_local(_bookkeeping):
            return await self._commit(command)

        schedules = await context.read_local(all_schedules)
        for schedule in schedules:
            if schedule.record.claim:
                return await self._call_claimed_member(schedule, schedule.record.claim)

        now_ms = clock.cluster_ms()
        next_step_ms = math.inf
        for schedule in sorted(schedules, key=lambda schedule: schedule.due_ms):
            attempt_ms = _next_attempt_ms(schedule)
            if now_ms < attempt_ms:
                next_step_ms = min(next_step_ms, attempt_ms)
            elif command := await self._attempt(schedule):
                return await self._commit(command)
            else:
                next_step_ms = min(next_step_ms, schedule.spec.window_end_ms(schedule.due_ms))
        return next_step_ms

    async def _commit(self, command: Command) -> float:
        """Propose a change. If its conditions have failed, the next step decides again."""
        await self.context.proposer.propose(command)
        await self.context.metadata.sync()
        return clock.cluster_ms()

    async def _attempt(self, schedule: Schedule) -> Command | None:
        """Return the claim on a due run, or else the change that records why it waits, if that is new."""
        context = self.context
        if running := await context.read_local(running_run):
            obstacle = f"another drill is running: {running.progress.drill}, started by {running.started_by}"
            return _waiting(schedule, obstacle)

        existing = await context.read_local(drillable_regions)
        if problem := region_problem(schedule.spec, existing):
            return _waiting(schedule, problem)

        region = schedule.next_region(existing)
        reachable = await context.cluster.probe()
        members = await context.read_local(_full_members)
        others = [member for member in members if member.name in reachable and member.name != context.config.node.name]
        if not others:
            obstacle = f"a drill needs a healthy cluster, but no other member responds to {context.config.node.name}"
            return WriteResources((schedule.write(schedule.record.postponed(obstacle)),))

        runner = min(others, key=lambda member: (member.region == region, member.name))
        return _claiming(schedule, Claim(entropy.token_bytes(12).hex(), runner.name, region))

    async def _call_claimed_member(self, schedule: Schedule, claim: Claim) -> float:
        """Have the member start its run. Once the window has ended, only wait for a start that is under way."""
        is_open = clock.cluster_ms() < schedule.spec.window_end_ms(schedule.due_ms)
        if is_open and claim.member in self.context.cluster.others:
            await self.context.cluster.call(claim.member, start_scheduled_drill, StartScheduledDrill(claim.id))
        return clock.cluster_ms() + CALL_INTERVAL_MS


def _full_members(txn: ReadTxn) -> list[Member]:
    membership = get_membership(txn)
    return [member for member in membership.members if member.is_full_region] if membership else []


def _next_attempt_ms(schedule: Schedule) -> float:
    """Return when the next run is due, or when it is tried again after a refusal, or when its window ends."""
    due_ms = schedule.due_ms
    end_ms = schedule.spec.window_end_ms(due_ms)
    pause_ms = max(MIN_RETRY_MS, (end_ms - due_ms) / ATTEMPTS_PER_WINDOW)
    retry_ms = clock.cluster_ms() + pause_ms - clock.age_ms(schedule.record.attempt_ms)
    return min(max(due_ms, retry_ms), end_ms)


def _waiting(schedule: Schedule, obstacle: str) -> Command | None:
    if obstacle == schedule.record.obstacle:
        return None
    return WriteResources((schedule.write(replace(schedule.record, obstacle=obstacle)),))


def _claiming(schedule: Schedule, claim: Claim) -> Command:
    """Return the command that claims the next run, and creates its account."""
    now_ms = clock.cluster_ms()
    needs_drain = schedule.spec.drill in DRAINING_SCENARIOS
    account = JobAccount(
        run=schedule.record.run_id,
        credential=claim.id,
        expires_ms=now_ms + 1000 * MAX_RUN_SECONDS,
        actions={
            ALL_REPOSITORIES: frozenset({Action.INSPECT, Action.DRILL}),
            CANARY_REPOSITORY: frozenset({Action.LIST, Action.PULL, Action.PUSH, Action.DELETE}),
        },
        paths=(f"{PREFIX}/regions/{claim.region}/drain",) if needs_drain else (),
    )
    record = replace(schedule.record, claim=claim, attempt_ms=now_ms)
    account_write = JOB_ACCOUNTS.write(schedule.principal, account)
    return WriteResources((schedule.write(record), account_write))


def _bookkeeping(txn: ReadTxn) -> Command | None:
    """Return the next change that follows from the state and the time alone, if there is one."""
    schedules = all_schedules(txn)
    if deletions := _obsolete_resources(txn, schedules):
        return WriteResources(tuple(deletions))

    for schedule in schedules:
        record = _updated_record(txn, schedule)
        if record != schedule.record:
            return WriteResources((schedule.write(record),))
        if not record.claim and clock.cluster_ms() >= schedule.spec.window_end_ms(schedule.due_ms):
            return _skipping(txn, schedule)
    return None


def _obsolete_resources(txn: ReadTxn, schedules: list[Schedule]) -> list[ResourceWrite]:
    """Return the deletions of the accounts whose run or attempt has ended, and of the records without a schedule."""
    claims = {schedule.record.claim.id for schedule in schedules if schedule.record.claim}
    running = running_run(txn)
    obsolete = []
    for stored in list_resources(txn, JOB_ACCOUNT):
        account = JOB_ACCOUNTS.decode(stored.spec)
        if account.credential not in claims and not (running and running.id == account.run):
            obsolete.append(stored)

    names = {schedule.name for schedule in schedules}
    obsolete += [stored for stored in list_resources(txn, SCHEDULE_RECORDS.name) if stored.name not in names]
    return [ResourceWrite(stored.kind, stored.name, None, stored.version) for stored in obsolete]


def _updated_record(txn: ReadTxn, schedule: Schedule) -> ScheduleRecord:
    record = schedule.record
    followed = get_run(record.running, txn)
    if followed and followed.state != "running":
        return record.with_result(followed)
    if schedule.next_run:
        return _after_begin(schedule, schedule.next_run)

    if record.claim:
        if clock.age_ms(record.attempt_ms) < 1000 * START_SECONDS:
            return record
        return record.postponed(f"{record.claim.member} did not start the run within {START_SECONDS:g} s")
    if schedule.is_record_outdated:
        return _awaiting_next_run(replace(record, timing=schedule.timing), clock.cluster_ms())
    return record


def _awaiting_next_run(record: ScheduleRecord, after_ms: int) -> ScheduleRecord:
    return replace(record, after_ms=after_ms, run_id=new_run_id(), claim=None, attempt_ms=0, obstacle="")


def _after_begin(schedule: Schedule, run: DrillRun) -> ScheduleRecord:
    regions = run.progress.regions
    drilled = (*(region for region in schedule.record.drilled if region not in regions), *regions)
    record = replace(schedule.record.with_result(run), drilled=drilled, skips=0, has_missed=False)
    return _awaiting_next_run(record, record.after_ms if schedule.is_record_outdated else schedule.due_ms)


def _skipping(txn: ReadTxn, schedule: Schedule) -> Command:
    """Return the command that records a run whose window has ended. Runs that were never attempted share one entry."""
    spec = schedule.spec
    record = schedule.record
    now_ms = clock.cluster_ms()
    times_ms = [schedule.due_ms]
    reason = record.obstacle
    if not reason:
        ended = takewhile(lambda time_ms: spec.window_end_ms(time_ms) <= now_ms, spec.times_ms(record.after_ms))
        times_ms = list(islice(ended, MAX_COUNTED_RUNS))
        runs = f"the run of {spec.format_time(times_ms[0])} was"
        if len(times_ms) > 1:
            runs = f"the {len(times_ms)} runs from {spec.format_time(times_ms[0])} on were"
        reason = f"{runs} missed, because the cluster had no working leader in time"

    record = replace(record, skips=record.skips + len(times_ms), has_missed=record.has_missed or not record.obstacle)
    region = schedule.next_region(drillable_regions(txn))
    record = replace(record, last=Outcome(record.run_id, "skipped", region, reason))
    if record.is_overdue:
        reason = f"the schedule is overdue: {reason}"

    command = skip_change(record.run_id, schedule.name, txn, drill=spec.drill, region=region, reason=reason).command
    assert isinstance(command, RecordDrill)
    write = schedule.write(_awaiting_next_run(record, times_ms[-1]))
    return replace(command, together_with=replace(command.together_with, writes=(write,)))


CONTROLLER = Controller(
    "drill-schedule", DrillScheduleJob.run, since=SCHEDULED_DRILLS_VERSION, needs_store=False, writes_elsewhere=True
)
