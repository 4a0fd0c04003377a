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
