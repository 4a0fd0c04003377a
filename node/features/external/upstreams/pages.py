"""The list of pull-through caches, which the page Other registries includes."""

from __future__ import annotations

from starlette.responses import Response

from node.console.routing import PageGroup
from node.console.view import View
from node.features.external.upstreams.api import list_upstreams
from node.schemas.api import ApiRequest

PAGES = PageGroup(__file__)


@PAGES.get("/policies/caches")
async def show_caches(view: View) -> Response:
    """List the caches. This logs in at each upstream, so it is updated less often than the mirrors."""
    return view.render("caches", caches=await view.api.call(list_upstreams, ApiRequest()))
