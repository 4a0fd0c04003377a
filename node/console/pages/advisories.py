"""The feeds of advisories."""

from starlette.responses import Response

from node.console.view import View, page
from node.features.security.advisories import api
from node.schemas.api import ApiRequest


@page("GET", "/security/advisories")
async def show_advisories(view: View) -> Response:
    """List the feeds and sources."""
    return view.render("advisories", advisories=await view.api.call(api.get_advisory_status, ApiRequest()))
