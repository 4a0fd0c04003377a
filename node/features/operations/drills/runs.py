"""The stored runs of drills, which are kept until their events are trimmed.

Each change is conditional on all runs, so at most one is running when regions race. Only a running run changes, so it
is always the one that has changed last.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from consensus.model.drills import RUN_KIND as RUN_KIND  # noqa: PLC0414
from consensus.model.drills import SKIP_KIND
from consensus.model.resource_index import StoredResource
from consensus.proposer import Proposer
from consensus.state.commands.base import ResultStatus
from consensus.state.commands.drills import RecordDrill
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.read.drills import newest_runs, newest_runs_of_schedule
from consensus.state.read.internal_kinds import InternalKind
from consensus.state.read.resources import get_resource, list_resources
from consensus.state.read.view import ReadTxn
from consensus.system import clock, entropy
from consensus.version import SCHEDULED_DRILLS_VERSION
from node.access import ANONYMOUS
from node.auth.job_accounts import JOB_ACCOUNTS, SCHEDULE_PREFIX
from node.errors import Conflict, NotFound
from node.features.operations.drills.figures import with_nulls
from node.features.operations.drills.run_events import events_of_change
from node.features.operations.drills.schemas import MAX_ERROR_LENGTH, DrillProgress, DrillRun, DrillState
from node.metadata.background_reads import LocalReader
from node.metadata.drains import DRAINS
from node.telemetry.logs import timestamp

MAX_ATTEMPTS = 5

DRILL_RUNS = InternalKind(RUN_KIND, DrillRun, is_restored=True)
SKIPPED_RUNS = InternalKind(SKIP_KIND, DrillRun, is_restored=True)


class DrillChange(NamedTuple):
    """The new value of a run, and the command that stores it, or None if it is unchanged."""

    run: DrillRun
    command: RecordDrill | WriteResources | None = None


def new_run_id() -> str:
    """Return a random id."""
    return entropy.token_bytes(8).hex()


def started_by_schedule(schedule: str) -> str:
    """Return the `started_by` of a schedule's runs. No account can have this name."""
    return SCHEDULE_PREFIX + schedule


def decode_run(stored: StoredResource) -> DrillRun:
    """Return a stored run of any release."""
    run = DRILL_RUNS.decode(stored.spec)
    return replace(run, progress=with_nulls(run.progress))


def running_run(txn: ReadTxn) -> DrillRun | None:
    """Return the run that is running, if any."""
    newest = [decode_run(stored) for stored in newest_runs(txn, 1, kinds=(RUN_KIND,))]
    return newest[0] if newest and newest[0].state == "running" else None


def runs_of_schedule(txn: ReadTxn, schedule: str, limit: int = 1) -> list[DrillRun]:
    """Return the last `limit` runs of a schedule in any state, newest first. This reads no other runs."""
    return [decode_run(stored) for stored in newest_runs_of_schedule(txn, schedule, limit)]


def get_run(run_id: str, txn: ReadTxn) -> DrillRun | None:
    """Return a run, or None."""
    stored = get_resource(txn, RUN_KIND, run_id) or get_resource(txn, SKIP_KIND, run_id)
    return decode_run(stored) if stored else None


def find_run(run_id: str, txn: ReadTxn) -> DrillRun:
    """Return a run, or raise NotFound."""
    if run := get_run(run_id, txn):
        return run
    raise NotFound("there is no such drill. Runs are kept as long as the events (history.event_retention).")


def why_busy(runs: Iterable[DrillRun]) -> str:
    """Return the refusal of a new drill if one of these is running, or else ""."""
    for run in runs:
        if run.state == "running":
            return f"{run.started_by} is running the drill {run.progress.drill}. Wait until it has ended, or stop it."
    return ""


def why_no_new_run(txn: ReadTxn) -> str:
    """Return the reason why no run can begin, or ""."""
    run = running_run(txn)
    return why_busy([run] if run else [])


def begin_change(run_id: str, started_by: str, principal: str, progress: DrillProgress, txn: ReadTxn) -> DrillChange:
    """Begin a run whose runner acts as `principal`. A run that has this id already is returned unchanged.

    Raises:
        Conflict: another drill is running.
    """
    if existing := get_run(run_id, txn):
        return DrillChange(existing)
    if reason := why_no_new_run(txn):
        raise Conflict(reason)

    now = timestamp(clock.cluster_ms())
    other_principal = "" if principal == started_by else principal
    run = DrillRun(run_id, _state_of(progress, ""), now, started_by, now, progress, principal=other_principal)
    return _store(run, txn, is_new=True)


def skip_change(run_id: str, schedule: str, txn: ReadTxn, *, drill: str, region: str, reason: str) -> DrillChange:
    """Record that a schedule has skipped a run. A run that has this id already is returned unchanged.

    This needs SCHEDULED_DRILLS_VERSION. `region` can be "".
    """
    if existing := get_run(run_id, txn):
        return DrillChange(existing)

    now = timestamp(clock.cluster_ms())
    progress = DrillProgress(drill, (region,) if region else (), error=reason[:MAX_ERROR_LENGTH])
    return _store(DrillRun(run_id, "skipped", now, started_by_schedule(schedule), now, progress), txn, is_new=True)


def progress_change(run_id: str, principal: str, progress: DrillProgress, txn: ReadTxn) -> DrillChange:
    """Begin or continue a run. Raises Conflict if it cannot begin, or belongs to another principal."""
    progress = with_nulls(progress)
    run = get_run(run_id, txn)
    if run is None:
        return begin_change(run_id, _starter_of(run_id, principal, txn), principal, progress, txn)

    if run.runner != principal:
        raise Conflict(f"only {run.runner} can record the progress of this drill")
    now = timestamp(clock.cluster_ms())
    is_outdated = progress.seconds < run.progress.seconds
    if run.state != "running" or is_outdated:
        return DrillChange(run)
    return _store(replace(run, state=_state_of(progress, run.stopped_by), updated=now, progress=progress), txn)


def stop_change(run_id: str, principal: str, txn: ReadTxn) -> DrillChange:
    """Record a request to stop a run, unless it has one or has ended. Raises NotFound."""
    run = find_run(run_id, txn)
    if run.state != "running" or run.stopped_by:
        return DrillChange(run)
    return _store(replace(run, stopped_by=principal), txn)


def interruption_change(run_id: str, reason: str, txn: ReadTxn) -> DrillChange:
    """End a run that has lost its runner, together with its drains. Raises NotFound."""
    run = find_run(run_id, txn)
    if run.state != "running":
        return DrillChange(run)

    undrains = []
    for stored in list_resources(txn, DRAINS.name):
        ends_by_itself = DRAINS.decode(stored.spec).until_ms is not None
        if ends_by_itself and stored.actor == run.runner and stored.name in run.progress.regions:
            undrains.append(DRAINS.write(stored.name, None, stored.version))

    progress = replace(run.progress, error=reason[:MAX_ERROR_LENGTH], interrupted=True)
    return _store(replace(run, state="interrupted", progress=progress), txn, undrains)


async def commit(read_local: LocalReader, proposer: Proposer, prepare: Callable[[ReadTxn], DrillChange]) -> DrillRun:
    """Apply a change, and prepare it again if another one came first. Raises Conflict if that keeps happening."""
    for _ in range(MAX_ATTEMPTS):
        change = await read_local(prepare)
        if change.command is None:
            return change.run
        result = await proposer.propose(change.command)
        if result.status is ResultStatus.DONE:
            return change.run
    raise Conflict("other clients keep changing the drills; nothing was changed, so retry later")


def _starter_of(run_id: str, principal: str, txn: ReadTxn) -> str:
    """Return the schedule that has claimed a run, or else the principal. Without logins, every runner is anonymous."""
    for name, account in JOB_ACCOUNTS.list(txn).items():
        if principal == ANONYMOUS and account.run == run_id:
            return name
    return principal


def _store(
    run: DrillRun, txn: ReadTxn, other_writes: Iterable[ResourceWrite] = (), *, is_new: bool = False
) -> DrillChange:
    unchanged = {kind: txn.kind_mod_index(kind) for kind in (RUN_KIND, SKIP_KIND)}
    if txn.cluster_version < SCHEDULED_DRILLS_VERSION:
        write = DRILL_RUNS.write(run.id, run)
        return DrillChange(run, WriteResources((write, *other_writes), unchanged))

    spec = msgspec.json.encode(run)
    kind = SKIP_KIND if run.state == "skipped" else RUN_KIND
    schedule = run.started_by.removeprefix(SCHEDULE_PREFIX) if run.started_by.startswith(SCHEDULE_PREFIX) else ""
    write = ResourceWrite(kind, run.id, spec, owner=schedule)
    events = events_of_change(run, spec, is_new=is_new)
    return DrillChange(run, RecordDrill(write, events, WriteResources(tuple(other_writes), unchanged)))


def _state_of(progress: DrillProgress, stopped_by: str) -> DrillState:
    if not (progress.report or progress.error):
        return "running"
    if progress.interrupted:
        return "interrupted"
    if progress.report and not (progress.report.errors or progress.error):  # It has completed before any stop.
        return "passed" if progress.report.passed else "failed"
    return "stopped" if stopped_by else "failed"
