"""The tag rules and the quotas."""

from __future__ import annotations

from starlette.responses import Response

from consensus.model.rules import IMMUTABILITY_KIND, NAMING_KIND
from node.console.view import View, page
from node.features.content.resources import api as resources
from node.features.lifecycle.rules.api import QuotaQuery, list_quotas
from node.features.lifecycle.rules.kinds import MAX_RULES


@page("GET", "/policies/tags")
async def show_tag_rules(view: View) -> Response:
    """List the immutability rules and the tag naming rules."""
    immutability, naming = [
        (await view.api.call(resources.list_resources, resources.ResourcesQuery(kind=kind, limit=MAX_RULES))).items
        for kind in (IMMUTABILITY_KIND, NAMING_KIND)
    ]
    return view.render("tag_rules", immutability=immutability, naming=naming)


@page("GET", "/policies/quotas")
async def show_quotas(view: View) -> Response:
    """List the quotas with their usage."""
    return view.render("quotas", quotas=await view.api.call(list_quotas, QuotaQuery(view["after"])))
