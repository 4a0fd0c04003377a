"""The state of the connections to other registries."""

from __future__ import annotations

from starlette.responses import Response

from node.console.view import View, page
from node.features.registries.mirrors.status import list_mirrors
from node.schemas.api import ApiRequest


@page("GET", "/policies/registries")
async def show_registries(view: View) -> Response:
    """List the mirrors."""
    return view.render("registries", mirrors=await view.soon(view.api.call(list_mirrors, ApiRequest())))
