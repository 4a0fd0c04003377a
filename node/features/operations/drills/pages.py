"""The console pages of past drills."""

from __future__ import annotations

from starlette.responses import Response

from node.console.client import Refusal
from node.console.navigation import Tab
from node.console.routing import PageGroup
from node.console.view import View
from node.features.operations.drills.api import list_drill_reports
from node.schemas.api import ApiRequest

PAGES = PageGroup(__file__, Tab("Drills", "/operations/drills", position=30))


@PAGES.get("/operations/drills")
async def show_drills(view: View) -> Response:
    """List the past drills."""
    listing = await view.api.call(list_drill_reports, ApiRequest())
    return view.render("drills", records=listing.items)


@PAGES.get("/operations/drills/{id}")
async def show_drill(view: View) -> Response:
    """Show the report of one drill."""
    for record in (await view.api.call(list_drill_reports, ApiRequest())).items:
        if record.id == view["id"]:
            return view.render("drill", record=record, report=record.report)
    raise Refusal(404, "there is no such drill report. Only the newest 100 are kept.")
