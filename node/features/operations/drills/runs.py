"""The stored runs of drills. Each change is conditional on all runs, so at most one is running when regions race."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from datetime import datetime
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from consensus.proposer import Proposer
from consensus.state.commands.base import ResultStatus
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.read.resources import get_resource, list_resources
from consensus.state.read.view import ReadTxn
from consensus.system import clock, entropy
from node.errors import Conflict, NotFound
from node.features.operations.drills.schemas import DrillProgress, DrillRun, DrillState
from node.metadata.background_reads import LocalReader
from node.metadata.drains import DRAIN_KIND, Drain
from node.telemetry.logs import timestamp

RUN_KIND = "DrillRun"
MAX_RECORDS = 100
MAX_ATTEMPTS = 5


class DrillChange(NamedTuple):
    """The new value of a run, and the command that stores it, or None if it is unchanged."""

    run: DrillRun
    command: WriteResources | None = None


def new_run_id() -> str:
    """Return a random id."""
    return entropy.token_bytes(8).hex()


def all_runs(txn: ReadTxn) -> list[DrillRun]:
    """Return up to MAX_RECORDS runs: the running one, and then the others, newest first."""
    runs = [msgspec.json.decode(stored.spec, type=DrillRun) for stored in list_resources(txn, RUN_KIND)]
    runs.sort(key=lambda run: (run.state == "running", datetime.fromisoformat(run.started)), reverse=True)
    return runs[:MAX_RECORDS]


def find_run(run_id: str, txn: ReadTxn) -> DrillRun:
    """Return a run, or raise NotFound."""
    if stored := get_resource(txn, RUN_KIND, run_id):
        return msgspec.json.decode(stored.spec, type=DrillRun)
    raise NotFound(f"there is no such drill. Only the newest {MAX_RECORDS} are kept.")


def why_busy(runs: Iterable[DrillRun]) -> str:
    """Return the refusal of a new drill if one of these is running, or else ""."""
    for run in runs:
        if run.state == "running":
            return f"{run.started_by} is running the drill {run.progress.drill}. Wait until it has ended, or stop it."
    return ""


def why_no_new_run(txn: ReadTxn) -> str:
    """Return the reason why no run can begin, or ""."""
    return why_busy(all_runs(txn))


def progress_change(run_id: str, principal: str, progress: DrillProgress, txn: ReadTxn) -> DrillChange:
    """Begin or continue a run. Raises Conflict if it cannot begin, or belongs to another principal."""
    now = timestamp(clock.cluster_ms())
    try:
        run = find_run(run_id, txn)
    except NotFound:
        return _begin(DrillRun(run_id, _state_of(progress, ""), now, principal, now, progress), txn)

    if run.started_by != principal:
        raise Conflict(f"only {run.started_by} can record the progress of this drill")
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
    for stored in list_resources(txn, DRAIN_KIND):
        ends_by_itself = msgspec.json.decode(stored.spec, type=Drain).until_ms is not None
        if ends_by_itself and stored.actor == run.started_by and stored.name in run.progress.regions:
            undrains.append(ResourceWrite(DRAIN_KIND, stored.name, None, stored.version))

    progress = replace(run.progress, error=reason, interrupted=True)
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


def _begin(run: DrillRun, txn: ReadTxn) -> DrillChange:
    if reason := why_no_new_run(txn):
        raise Conflict(reason)
    newest_first = sorted(list_resources(txn, RUN_KIND), key=lambda stored: stored.version, reverse=True)
    deletions = [ResourceWrite(RUN_KIND, stored.name, None) for stored in newest_first[MAX_RECORDS - 1 :]]
    return _store(run, txn, deletions)


def _store(run: DrillRun, txn: ReadTxn, other_writes: Iterable[ResourceWrite] = ()) -> DrillChange:
    writes = (ResourceWrite(RUN_KIND, run.id, msgspec.json.encode(run)), *other_writes)
    return DrillChange(run, WriteResources(writes, {RUN_KIND: txn.kind_mod_index(RUN_KIND)}))


def _state_of(progress: DrillProgress, stopped_by: str) -> DrillState:
    if not (progress.report or progress.error):
        return "running"
    if progress.interrupted:
        return "interrupted"
    if progress.report and not (progress.report.errors or progress.error):  # It has completed before any stop.
        return "passed" if progress.report.passed else "failed"
    return "stopped" if stopped_by else "failed"
