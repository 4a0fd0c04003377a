"""The console page of the mirrors."""

from __future__ import annotations

from starlette.responses import Response

from node.console.navigation import Tab
from node.console.routing import PageGroup
from node.console.view import View
from node.features.external.mirrors.status import list_mirrors
from node.schemas.api import ApiRequest

PAGES = PageGroup(__file__, Tab("Other registries", "/policies/registries", position=50, actions=("inspect",)))


@PAGES.get("/policies/registries")
async def show_mirrors(view: View) -> Response:
    """List the mirrors."""
    return view.render("mirrors", mirrors=await view.soon(view.api.call(list_mirrors, ApiRequest())))
