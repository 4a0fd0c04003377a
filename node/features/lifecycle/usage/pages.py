"""The console pages of usage: all projects, and one project with its charts."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import date
from typing import NamedTuple

from msgspec.structs import replace
from starlette.responses import Response

from node.console.client import Refusal
from node.console.navigation import Tab
from node.console.routing import PageGroup
from node.console.view import PREFIX, View
from node.features.identity.projects.pages import find_project
from node.features.lifecycle.rules.pages import find_quota
from node.features.lifecycle.usage import api
from node.features.lifecycle.usage.export import usage_csv
from node.features.lifecycle.usage.periods import parse_month
from node.features.lifecycle.usage.reports import ProjectUsage
from node.schemas.api import MAX_PAGE_SIZE

MAX_LISTED_PROJECTS = 50
MAX_LISTED_TRANSFERS = 20

PAGES = PageGroup(__file__, Tab("Usage", "/activity/usage", position=90, actions=("pull", "inspect")))


class ProjectTotals(NamedTuple):
    """A row of the list of projects, with the bytes of all regions and links added up."""

    project: str
    stored_bytes: int | None
    moved_bytes: int
    pulls: int | None


@PAGES.get("/activity/usage")
async def show_usage(view: View) -> Response:
    """List the projects that store the most, or send the CSV of all projects."""
    query = api.UsageQuery(*_chosen_days(view), limit=MAX_PAGE_SIZE, flush=_needs_newest_counts(view))
    page = await view.api.call(api.list_usage, query)
    period = page.period
    projects = [*page.items]
    while page.next:
        page = await view.api.call(api.list_usage, replace(query, after=page.next))
        projects += page.items

    if view["format"] == "csv":
        return _csv_response("usage", period, usage_csv(period, projects))
    rows = sorted(map(_totals, projects), key=lambda row: -(row.stored_bytes or 0))
    return view.render("usage", period=period, rows=rows[:MAX_LISTED_PROJECTS], count=len(rows))


@PAGES.get("/projects/{project}/usage")
@PAGES.get("/activity/usage/{project}")
async def show_project_usage(view: View) -> Response:
    """Show the charts and tables of a project, or send its CSV."""
    days = _chosen_days(view)
    report = await view.api.call(
        api.get_project_usage, api.ProjectUsageQuery(view["project"], *days, flush=_needs_newest_counts(view))
    )
    if view["format"] != "csv":
        is_project_tab = view.request.scope["path"].startswith(f"{PREFIX}/projects/")
        project = await find_project(view) if is_project_tab else None
        transfers = await view.api.call(
            api.get_project_transfers,
            api.ProjectTransfersQuery(view["project"], *days, limit=MAX_LISTED_TRANSFERS, flush=False),
        )
        return view.render(
            "project_usage",
            project=project,
            report=report,
            period=report.period,
            totals=_totals(report.total),
            transfers=transfers,
            quota=await find_quota(view, view["project"]),
        )

    query = api.ProjectPullsQuery(view["project"], *days, limit=MAX_PAGE_SIZE)
    repositories = await _all_pulls(view, query)
    images = await _all_pulls(view, replace(query, by="image"))
    text = usage_csv(report.period, [report.total], repositories, images)
    return _csv_response(f"usage-{report.total.project}", report.period, text)


def _needs_newest_counts(view: View) -> bool:
    """A page first shows the recorded counts. Its one live update then waits for the members to send the rest."""
    return view.is_live or view["format"] == "csv"


def _chosen_days(view: View) -> tuple[date | None, date | None]:
    if not view["month"]:
        return None, None
    try:
        return parse_month(view["month"])
    except ValueError as error:
        raise Refusal(400, str(error)) from error


def _totals(usage: ProjectUsage) -> ProjectTotals:
    stored_bytes = sum(stored.size_bytes for stored in usage.stored) if usage.stored else None
    return ProjectTotals(usage.project, stored_bytes, sum(link.size_bytes for link in usage.moved), usage.pulls)


async def _all_pulls(view: View, query: api.ProjectPullsQuery) -> Sequence[api.PullCount]:
    page = await view.api.call(api.list_project_pulls, query)
    counts = [*page.items]
    while page.next:
        page = await view.api.call(api.list_project_pulls, replace(query, after=page.next))
        counts += page.items
    return counts


def _csv_response(name: str, period: api.UsagePeriod, text: str) -> Response:
    disposition = f'attachment; filename="{name}-{period.first_day}-{period.last_day}.csv"'
    return Response(text, media_type="text/csv", headers={"content-disposition": disposition})
