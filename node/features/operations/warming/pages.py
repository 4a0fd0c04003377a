"""The console page that starts, follows and cancels warming jobs."""

from __future__ import annotations

from starlette.responses import Response

from node.console.client import showing_at
from node.console.navigation import Tab
from node.console.references import mistake
from node.console.routing import PageGroup
from node.console.view import View
from node.features.operations.regions.api import RegionRequest
from node.features.operations.warming import api
from node.features.operations.warming.schemas import WarmingRequest
from node.schemas.api import ApiRequest
from node.units import parse_duration

_PATH = "/operations/warming"

PAGES = PageGroup(__file__, Tab("Warming", _PATH, position=15))


@PAGES.get(_PATH)
async def show_warmings(view: View) -> Response:
    """Show the form, and the last job of each region."""
    return view.render("warming", warmings=await view.api.call(api.list_warmings, ApiRequest()))


@PAGES.post(_PATH)
async def start_warming(view: View) -> Response:
    """Show the preview, and start the job once it is confirmed."""
    try:
        since_seconds = parse_duration(view["since"] or "7d")
    except ValueError as error:
        raise mistake("since", str(error)) from error
    request = WarmingRequest(view["region"], view["like"] or None, since_seconds, undrain=bool(view["undrain"]))

    if not view["confirmed"]:
        with showing_at("since", "since_seconds"):
            preview = await view.api.call(api.preview_warming, request)
        effects = [f"The pulls cover {preview.describe()}."]
        effects += [f"Note that {warning}." for warning in preview.warnings]
        effects += [f"The job will fail at its end, because {problem}." for problem in preview.problems]
        if request.undrain:
            effects.append("If the job succeeds, the region is undrained, and DNS sends clients to it.")
        if question := view.confirm(f"Warm the region {request.region}?", "Warm", _PATH, effects):
            return question

    await view.api.call(api.start_warming, request)
    return view.redirect(_PATH, f"The region {request.region} is being warmed.")


@PAGES.post(f"{_PATH}/cancel")
async def cancel_warming(view: View) -> Response:
    """Cancel a region's job."""
    job = await view.api.call(api.cancel_warming, RegionRequest(view["region"]))
    return view.redirect(_PATH, f"The region {job.region} is no longer being warmed.")
