"""The console pages that start, show and stop drills."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import datetime
from typing import NamedTuple

from starlette.responses import Response

from consensus.system import clock
from node.console.navigation import Tab
from node.console.routing import PageGroup
from node.console.view import View
from node.features.operations.drills.api import DrillRunId, get_drill_run, list_drill_runs, stop_drill
from node.features.operations.drills.schemas import DrillEvent, DrillProgress
from node.features.operations.drills.start import StartDrillRequest, get_drill_options, start_drill
from node.schemas.api import ApiRequest

PAGES = PageGroup(__file__, Tab("Drills", "/operations/drills", position=30))
LATE_MS = 15_000  # A runner normally reports every 5 s.


class _Lane(NamedTuple):
    """One row of the chart. `periods` has the start and the end of each bar in seconds, and `tone` is their color."""

    label: str
    tone: str
    periods: list[tuple[float, float]]


@PAGES.get("/operations/drills")
async def show_drills(view: View) -> Response:
    """List the drills, below the form that starts one."""
    options = await view.api.call(get_drill_options, ApiRequest())
    listing = await view.api.call(list_drill_runs, ApiRequest())
    return view.render("drills", options=options, runs=listing.items)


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
    return view.render("drill", run=run, report=run.progress.report, lanes=_lanes(run.progress), is_late=is_late)


@PAGES.post("/operations/drills/{id}")
async def stop(view: View) -> Response:
    """Stop a drill. That ends an outage, so it needs no confirmation."""
    run = await view.api.call(stop_drill, DrillRunId(id=view["id"]))
    return view.redirect(f"/operations/drills/{run.id}")


def _lanes(progress: DrillProgress) -> list[_Lane]:
    faults = [event for event in progress.timeline if event.type in ("fault", "reverted")]
    elections = [(event.seconds, event.seconds) for event in progress.timeline if event.type == "leader"]
    lanes = [_Lane("Fault", "warn", _periods(faults, progress.seconds)), _Lane("New leader", "", elections)]
    for probe in progress.probes:
        events = [event for event in progress.timeline if event.probe == probe]
        lanes.append(_Lane(probe, "bad", _periods(events, progress.seconds)))
    return lanes


def _periods(events: Iterable[DrillEvent], end_seconds: float) -> list[tuple[float, float]]:
    """Pair each event that begins a fault or an outage with the next one. The last may continue until the end."""
    periods = []
    for event in events:
        if event.type in ("fault", "failing"):
            periods.append((event.seconds, end_seconds))
        elif periods:
            start_seconds, _ = periods.pop()
            periods.append((start_seconds, event.seconds))
    return periods
