"""The operations that record, list and stop drills. The full reports stay with the runner."""

from __future__ import annotations

import hashlib
from datetime import datetime
from functools import partial
from typing import Annotated

import msgspec
from msgspec import Meta
from msgspec.structs import replace

from consensus.model.globs import END
from consensus.state.commands import ResourceWrite, WriteResources
from consensus.state.resources import list_resources
from node.access import Action
from node.errors import Conflict, NotFound
from node.features.operations.drills.forwarding import forward, has_fault
from node.features.operations.drills.runs import (
    MAX_RECORDS,
    RECORD_KIND,
    all_runs,
    commit,
    find_run,
    progress_change,
    stop_change,
)
from node.features.operations.drills.schemas import DrillProgress, DrillRecord, DrillRun, DrillSummary
from node.management.operation import operation
from node.management.services import Services
from node.schemas.api import ApiRequest, Page


class DrillRunId(ApiRequest, frozen=True):
    """A request about one run of a drill."""

    id: Annotated[str, Meta(pattern=rf"^[0-9A-Za-z][0-9A-Za-z.-]{{0,63}}{END}")]


class DrillProgressRequest(DrillRunId, frozen=True):
    """A runner's progress. The runner chooses a random `id`."""

    progress: DrillProgress


@operation("GET", "/drill-runs", Action.INSPECT)
async def list_drill_runs(services: Services, _: ApiRequest) -> Page[DrillRun]:
    """List the last 100 drills in one page, newest first and without their timelines."""
    runs = await services.read(all_runs)
    items = tuple(replace(run, progress=replace(run.progress, timeline=())) for run in runs)
    return Page(items=items, next=None)


@operation("GET", "/drill-runs/{id}", Action.INSPECT, NotFound)
async def get_drill_run(services: Services, request: DrillRunId) -> DrillRun:
    """Get a drill with its timeline. A region that the drill has isolated gets it from another region."""
    run = await forward(services, request.id, stop=False) if has_fault(services) else None
    if run:
        return run
    return await services.read(partial(find_run, request.id))


@operation("PUT", "/drill-runs/{id}", Action.DRILL, Conflict)
async def put_drill_progress(services: Services, request: DrillProgressRequest) -> DrillRun:
    """Record a runner's progress. The first request begins the run, and is refused while another drill is running.

    Only the principal that began a run can continue it. A run that has ended is returned unchanged.
    """
    change = partial(progress_change, request.id, services.caller.name, request.progress)
    return await commit(services, change)


@operation("POST", "/drill-runs/{id}/stop", Action.DRILL, NotFound, Conflict, stale_login=True)
async def stop_drill(services: Services, request: DrillRunId) -> DrillRun:
    """Ask a drill's runner to revert its fault and end. This also works in a region that the drill has isolated."""
    run = await forward(services, request.id, stop=True) if has_fault(services) else None
    if run:
        return run

    await services.reauthenticate()
    return await commit(services, partial(stop_change, request.id, services.caller.name))


class RecordDrillRequest(ApiRequest, frozen=True):
    """A request to store the summary of a run."""

    report: DrillSummary


@operation("POST", "/drill-reports", Action.DRILL)
async def record_drill(services: Services, request: RecordDrillRequest) -> DrillRecord:
    """Store the summary of a drill that has no recorded run. The cluster keeps the 100 that started last.

    A summary that is already stored is returned unchanged, so the request can be retried.
    """
    record = DrillRecord(_id_of(request.report), services.caller.name, request.report)
    resources = await services.read(lambda txn: list_resources(txn, RECORD_KIND))
    stored = {resource.name: resource.spec for resource in resources}
    if record.id in stored:
        return msgspec.json.decode(stored[record.id], type=DrillRecord)

    # Concurrent requests can leave a few records too many, which the next request deletes.
    obsolete = sorted([*stored, record.id])[:-MAX_RECORDS]
    deletions = dict.fromkeys(obsolete, None)
    specs = {record.id: msgspec.json.encode(record)} | deletions
    writes = tuple(ResourceWrite(RECORD_KIND, name, spec) for name, spec in specs.items())
    await services.proposer.propose(WriteResources(writes))
    return record


@operation("GET", "/drill-reports", Action.INSPECT)
async def list_drill_reports(services: Services, _: ApiRequest) -> Page[DrillRecord]:
    """List the summaries of the last 100 drills in one page, newest first."""
    runs = await services.read(all_runs)
    records = (DrillRecord(run.id, run.started_by, run.progress.report) for run in runs if run.progress.report)
    return Page(items=tuple(records), next=None)


def _id_of(report: DrillSummary) -> str:
    content_hash = hashlib.sha256(msgspec.json.encode(report)).hexdigest()
    return f"{datetime.fromisoformat(report.started):%Y%m%dT%H%M%S.%f}Z-{content_hash[:12]}"
