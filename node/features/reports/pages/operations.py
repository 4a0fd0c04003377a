"""The members, and the drains of their regions."""

from __future__ import annotations

import asyncio

from starlette.responses import Response

from node.console.navigation import Tab
from node.console.routing import PageGroup
from node.console.view import View
from node.features.operations.members.diagnosis import member_problems
from node.features.operations.members.status import ClusterStatus, get_cluster_status
from node.features.operations.regions import api as regions
from node.schemas.api import ApiRequest

PAGES = PageGroup(__file__, Tab("Members", "/operations", position=10))


@PAGES.get("/operations")
async def show_members(view: View) -> Response:
    """Show the members, their health checks, and the progress of each drain."""

    async def query() -> tuple[ClusterStatus, dict[str, regions.DrainStatus]]:
        status = await view.api.call(get_cluster_status, ApiRequest())
        requests = [regions.RegionRequest(region) for region in status.drained_regions]
        drains = await asyncio.gather(*(view.api.call(regions.get_drain, request) for request in requests))
        return status, {drain.region: drain for drain in drains}

    status, drains = await view.soon(query()) or (None, {})
    problems = []
    if status:
        problems = [(row.member, check) for row in status.members for check in member_problems(status, row)]
    return view.render("members", status=status, drains=drains, problems=problems)


@PAGES.post("/operations/drain")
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


@PAGES.post("/operations/undrain")
async def undrain(view: View) -> Response:
    """End the drain of a region."""
    status = await view.api.call(regions.undrain_region, regions.RegionRequest(view["region"]))
    backlog = f" Now {status.rules.describe(status.region)}." if status.rules else ""
    return view.redirect("/operations", f"The region {status.region} is no longer drained.{backlog}")
