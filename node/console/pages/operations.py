"""The members, drains, backups and past drills."""

from __future__ import annotations

import asyncio

from starlette.responses import Response

from node.console.client import Refusal
from node.console.view import View, page
from node.features.operations.backup.schedule import list_backup_schedules
from node.features.operations.drills.api import list_drill_reports
from node.features.operations.members.status import ClusterStatus, get_cluster_status
from node.features.operations.regions import api as regions
from node.schemas.api import ApiRequest


@page("GET", "/operations")
async def show_members(view: View) -> Response:
    """Show the members, and the progress of each drain."""

    async def query() -> tuple[ClusterStatus, dict[str, regions.DrainStatus]]:
        status = await view.api.call(get_cluster_status, ApiRequest())
        calls = (view.api.call(regions.get_drain, regions.RegionRequest(each)) for each in status.drained_regions)
        return status, {each.region: each for each in await asyncio.gather(*calls)}

    status, drains = await view.soon(query()) or (None, {})
    return view.render("members", status=status, drains=drains)


@page("POST", "/operations/drain")
async def drain(view: View) -> Response:
    """Drain a region."""
    region = view["region"]
    effects = [
        "The region fails its health check, so DNS sends its clients to other regions.",
        "It gives up the leadership, and blobs that only it has are copied to other regions.",
        "It keeps serving the clients that still reach it, until you stop it.",
    ]
    if question := view.confirm(f"Drain the region {region}?", "Drain", "/operations", effects):
        return question
    await view.api.call(regions.drain_region, regions.DrainRequest(region))
    return view.redirect("/operations", f"The region {region} is being drained.")


@page("POST", "/operations/undrain")
async def undrain(view: View) -> Response:
    """End the drain of a region."""
    await view.api.call(regions.undrain_region, regions.RegionRequest(view["region"]))
    return view.redirect("/operations", f"The region {view['region']} is no longer drained.")


@page("GET", "/operations/backups")
async def show_backups(view: View) -> Response:
    """Show the last run of each backup schedule."""
    return view.render("backups", schedules=(await view.api.call(list_backup_schedules, ApiRequest())).schedules)


@page("GET", "/operations/drills")
async def show_drills(view: View) -> Response:
    """List the past drills."""
    return view.render("drills", records=(await view.api.call(list_drill_reports, ApiRequest())).items)


@page("GET", "/operations/drills/{id}")
async def show_drill(view: View) -> Response:
    """Show the report of one drill."""
    for record in (await view.api.call(list_drill_reports, ApiRequest())).items:
        if record.id == view["id"]:
            return view.render("drill", record=record, report=record.report)
    raise Refusal(404, "there is no such drill report. Only the newest 100 are kept.")
