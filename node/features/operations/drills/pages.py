"""The console pages that start, show and stop drills."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from datetime import datetime

from starlette.responses import Response

from consensus.system import clock
from node.console.navigation import Tab
from node.console.routing import PageGroup
from node.console.view import View
from node.features.operations.drills.api import DrillRunId, DrillRunQuery, get_drill_run, list_drill_runs, stop_drill
from node.features.operations.drills.history import history_row, recovery_charts
from node.features.operations.drills.schemas import DrillEvent
from node.features.operations.drills.start import StartDrillRequest, get_drill_options, start_drill
from node.schemas.api import ApiRequest

PAGES = PageGroup(__file__, Tab("Drills", "/operations/drills", position=30))
LATE_MS = 15_000  # A runner normally reports every 5 s.
MAX_DELAY_SECONDS = 3  # A longer time without a success is shown as an outage, even if no request has failed.


@dataclass(slots=True)
class _Entry:
    """An event of the timeline. For a fault or an outage, `end` is the event that has ended it, if there is one."""

    event: DrillEvent
    end: DrillEvent | None = None

    @property
    def is_delay(self) -> bool:
        """Whether requests were only slow for a short time, and none of them failed."""
        if self.end is None or self.end.failed_requests != 0:
            return False
        return self.end.seconds - self.event.seconds <= MAX_DELAY_SECONDS


@PAGES.get("/operations/drills")
async def show_drills(view: View) -> Response:
    """Show the history of drills, below the form that starts one."""
    options = await view.api.call(get_drill_options, ApiRequest())
    listing = await view.api.call(list_drill_runs, DrillRunQuery(after=view["after"]))
    rows = [history_row(run) for run in listing.items]
    return view.render("drills", options=options, rows=rows, charts=recovery_charts(rows), next=listing.next)


@PAGES.post("/operations/drills")
async def start(view: View) -> Response:
    """Show the plan of a drill, and start the drill once the user has confirmed that plan."""
    plan_hash = view.form.get("plan_hash", "")
    request = StartDrillRequest(
        scenario=view["scenario"],
        region=view["region"],
        fault_seconds=view.number("fault_seconds") if view["fault_seconds"] else None,
        dry_run=not plan_hash,
        plan_hash=plan_hash,
    )
    plan = await view.api.call(start_drill, request)
    if request.dry_run:
        return view.render("drill_plan", plan=plan)
    return view.redirect(f"/operations/drills/{plan.id}")


@PAGES.get("/operations/drills/{id}")
async def show_drill(view: View) -> Response:
    """Show the timeline of a drill, and its verdict once it has ended."""
    run = await view.api.call(get_drill_run, DrillRunId(id=view["id"]))
    is_late = clock.age_ms(1000 * datetime.fromisoformat(run.updated).timestamp()) > LATE_MS
    entries = _entries(run.progress.timeline)
    return view.render("drill", run=run, report=run.progress.report, entries=entries, is_late=is_late)


@PAGES.post("/operations/drills/{id}")
async def stop(view: View) -> Response:
    """Stop a drill. That ends an outage, so it needs no confirmation."""
    run = await view.api.call(stop_drill, DrillRunId(id=view["id"]))
    return view.redirect(f"/operations/drills/{run.id}")


def _entries(events: Iterable[DrillEvent]) -> list[_Entry]:
    """Return the rows of the timeline. An outage and its recovery share one row."""
    entries = []
    ongoing: dict[str, _Entry] = {}  # By probe, which is "" for a fault.
    for event in events:
        entry = _Entry(event)
        if event.type in ("fault", "failing"):
            ongoing[event.probe] = entry
        elif event.type in ("reverted", "recovered") and event.probe in ongoing:
            ongoing.pop(event.probe).end = event

        if event.type != "recovered":
            entries.append(entry)
    return entries
