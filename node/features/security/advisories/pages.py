"""The feeds of advisories."""

from starlette.responses import Response

from node.console.navigation import Tab
from node.console.routing import PageGroup
from node.console.view import View
from node.features.security.advisories import api
from node.schemas.api import ApiRequest

PAGES = PageGroup(__file__, Tab("Advisories", "/security/advisories", position=30, actions=("inspect",)))


@PAGES.get("/security/advisories")
async def show_advisories(view: View) -> Response:
    """List the feeds and sources."""
    return view.render("advisories", advisories=await view.api.call(api.get_advisory_status, ApiRequest()))


@PAGES.post("/security/advisories")
async def set_up_advisories(view: View) -> Response:
    """Create the standard sources."""
    consequences = [
        "The leader downloads the OSV exports, Alpine's secdb, EPSS and KEV, and checks them every six hours.",
        "The first downloads exceed 2 GB. For fewer ecosystems or a mirror, run `meridian advisories setup` instead.",
        "All images are then scanned, unless the cluster settings select only some.",
    ]
    if question := view.confirm("Set up the standard sources?", "Set up", "/security/advisories", consequences):
        return question

    await view.api.call(api.set_up_advisories, api.SetupRequest())
    return view.redirect("/security/advisories", "Created the standard sources.")
