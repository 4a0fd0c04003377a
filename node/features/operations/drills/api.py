"""The operations that record, list and stop drills. The full reports stay with the runner."""

from __future__ import annotations

from functools import partial
from typing import Annotated

from msgspec import Meta
from msgspec.structs import replace

from consensus.model.globs import END
from consensus.model.manifest import MAX_INTEGER
from consensus.state.read.drills import newest_runs
from consensus.state.read.view import ReadTxn
from node.access import Action
from node.errors import Conflict, NotFound
from node.features.operations.drills.forwarding import forward, has_fault
from node.features.operations.drills.runs import commit, decode_run, find_run, progress_change, stop_change
from node.features.operations.drills.schemas import DrillProgress, DrillRecord, DrillRun
from node.management.operation import operation
from node.management.services import Services
from node.schemas.api import ApiRequest, Limit, NumberCursor, Page


class DrillRunId(ApiRequest, frozen=True):
    """A request about one run of a drill."""

    id: Annotated[str, Meta(pattern=rf"^[0-9A-Za-z][0-9A-Za-z.-]{{0,63}}{END}")]


class DrillProgressRequest(DrillRunId, frozen=True):
    """A runner's progress. The runner chooses a random `id`."""

    progress: DrillProgress


class DrillRunQuery(ApiRequest, frozen=True):
    """A request for a page of runs."""

    after: NumberCursor = ""
    limit: Limit = 100


@operation("GET", "/drill-runs", Action.INSPECT)
async def list_drill_runs(services: Services, query: DrillRunQuery) -> Page[DrillRun]:
    """List the runs of drills, including the skipped ones, newest first and without their timelines."""
    page = await services.read(partial(_read_page, query))
    items = tuple(replace(run, progress=replace(run.progress, timeline=())) for run in page.items)
    return Page(items=items, next=page.next)


@operation("GET", "/drill-runs/{id}", Action.INSPECT, NotFound)
async def get_drill_run(services: Services, request: DrillRunId) -> DrillRun:
    """Get a drill with its timeline. A region that the drill has isolated gets it from another region."""
    run = await forward(services, request.id, stop=False) if has_fault(services) else None
    if run:
        return run
    return await services.read(partial(find_run, request.id))


@operation("PUT", "/drill-runs/{id}", Action.DRILL, Conflict, is_audited=False)
async def put_drill_progress(services: Services, request: DrillProgressRequest) -> DrillRun:
    """Record a runner's progress. The first request begins the run, and is refused while another drill is running.

    Only the principal that began a run can continue it. A run that has ended is returned unchanged.
    """
    change = partial(progress_change, request.id, services.caller.name, request.progress)
    return await commit(services.read, services.proposer, change)


@operation("POST", "/drill-runs/{id}/stop", Action.DRILL, NotFound, Conflict, stale_login=True)
async def stop_drill(services: Services, request: DrillRunId) -> DrillRun:
    """Ask a drill's runner to revert its fault and end. This also works in a region that the drill has isolated."""
    run = await forward(services, request.id, stop=True) if has_fault(services) else None
    if run:
        return run

    await services.reauthenticate()
    return await commit(services.read, services.proposer, partial(stop_change, request.id, services.caller.name))


@operation("GET", "/drill-reports", Action.INSPECT)
async def list_drill_reports(services: Services, query: DrillRunQuery) -> Page[DrillRecord]:
    """List the summaries of drills, newest first. A page can be empty although `next` is set."""
    page = await services.read(partial(_read_page, query))
    records = (DrillRecord(run.id, run.started_by, run.progress.report) for run in page.items if run.progress.report)
    return Page(items=tuple(records), next=page.next)


def _read_page(query: DrillRunQuery, txn: ReadTxn) -> Page[DrillRun]:
    found = newest_runs(txn, query.limit + 1, min(int(query.after or MAX_INTEGER), MAX_INTEGER))
    listed = found[: query.limit]
    following = str(listed[-1].version) if len(found) > query.limit else None
    return Page(items=tuple(map(decode_run, listed)), next=following)
