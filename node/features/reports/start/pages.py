"""The start page. Its slower parts are pages of their own, which the browser fetches and inserts."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from msgspec.structs import replace
from starlette.responses import Response

from consensus.system import clock
from node.console.client import Refusal
from node.console.routing import PageGroup
from node.console.view import View
from node.features.content.history.events import (
    EventQuery,
    EventRecord,
    RecentEventQuery,
    list_events,
    list_recent_events,
)
from node.features.identity.projects.api import ProjectQuery, ProjectsQuery, list_projects
from node.features.lifecycle.rules.pages import find_full_quotas
from node.features.operations.members.examination import check_through_api
from node.features.operations.members.findings import Finding, by_severity
from node.features.operations.members.status import get_cluster_status, get_cluster_summary
from node.features.reports.start.charts import build_charts
from node.features.reports.start.layout import lay_out
from node.features.reports.start.project_totals import get_project_totals
from node.features.reports.start.traffic import get_traffic
from node.health.checks import Check
from node.schemas.api import MAX_PAGE_SIZE, ApiRequest

MAX_PUSHES = 6
MAX_PROJECTS = 8
MAX_RENAME_PAGES = 4

# The causes of these checks do not name their process. Without it, they read as if the whole member had the problem.
_PROCESSES: dict[str, str] = {Check.METADATA: "metadata server", Check.REPLICATOR: "replicator"}

PAGES = PageGroup(__file__)


class RecentPush(NamedTuple):
    """A push, and the name that its repository has now. That is "" if the user may not see the new name."""

    event: EventRecord
    repository: str


@PAGES.get("/")
async def show_start(view: View) -> Response:
    """Show the regions and the recent pushes."""
    summary = await view.soon(view.api.call(get_cluster_summary, ApiRequest()))
    pushes = await _recent_pushes(view) if view.can("pull", "inspect") else []
    return view.render("start", summary=summary, pushes=pushes)


async def _recent_pushes(view: View) -> list[RecentPush]:
    events = await view.api.call(list_recent_events, RecentEventQuery(types="tag.set", limit=5 * MAX_PUSHES))
    pushes = [event for event in events.items if not event.tag.startswith("sha256-")]  # These are signatures.
    shown = pushes[:MAX_PUSHES]
    renames = await _renames_after(view, shown[-1].cursor) if shown else []
    return [RecentPush(push, _current_name(push, renames)) for push in shown]


async def _renames_after(view: View, cursor: str) -> list[EventRecord]:
    """Return the first of the two events of each rename, which has the old name, oldest first."""
    by_index: dict[int, EventRecord] = {}
    for _ in range(MAX_RENAME_PAGES):
        query = EventQuery(cursor, types="repository.renamed", limit=MAX_PAGE_SIZE)
        page = await view.api.call(list_events, query)
        for event in page.items:
            by_index.setdefault(event.index, event)
        if page.next is None:
            break
        cursor = page.next
    return list(by_index.values())


def _current_name(push: EventRecord, renames: Iterable[EventRecord]) -> str:
    name = push.repository
    for rename in renames:
        if rename.repository == name and rename.index > push.index:
            name = rename.other_repository
    return name


@PAGES.get("/start/problems")
async def show_problems(view: View) -> Response:
    """Show the errors and warnings that `meridian doctor` finds in the cluster.

    Only the heading states whether this region accepts writes. It is updated more often, so the two could disagree.
    """
    status = await view.api.call(get_cluster_status, ApiRequest())
    findings = await check_through_api(view.api, status, (Refusal,))
    problems = [finding for finding in by_severity(findings) if finding.severity != "hint"]
    others = [_naming_process(finding) for finding in problems if not _is_about_quorum(finding, status.reported_by)]
    return view.render("start_problems", problems=others, is_healthy=not problems)


def _is_about_quorum(finding: Finding, own_member: str) -> bool:
    is_own = finding.problem.startswith(f"{own_member}: ")
    return finding.check == "quorum" or (finding.check == Check.CLUSTER and is_own)


def _naming_process(finding: Finding) -> Finding:
    if finding.check not in _PROCESSES:
        return finding
    return replace(finding, problem=f"the {_PROCESSES[finding.check]} of {finding.problem}")


@PAGES.get("/start/traffic")
async def show_traffic(view: View) -> Response:
    """Show the charts and the free space."""
    traffic = await view.api.call(get_traffic, ApiRequest())
    charts = build_charts(traffic.members, clock.wall_ms())
    return view.render("start_traffic", traffic=traffic, charts=charts, plots=[lay_out(chart) for chart in charts])


@PAGES.get("/start/projects")
async def show_own_projects(view: View) -> Response:
    """Show the first of the user's projects with their totals, and the quotas that are full."""
    projects = await view.api.call(list_projects, ProjectsQuery(limit=MAX_PROJECTS, only_own=True))

    totals = {}
    if view.can("pull"):
        for project in projects.items:
            totals[project.name] = await view.api.call(get_project_totals, ProjectQuery(project.name))
    return view.render("start_projects", projects=projects, totals=totals, full_quotas=await find_full_quotas(view))
