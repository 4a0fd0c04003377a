"""The tag rules and the quotas."""

from __future__ import annotations

from starlette.responses import Response

from consensus.model.rules import TAG_RULE_KIND
from node.console.navigation import Tab
from node.console.routing import PageGroup
from node.console.view import View
from node.features.content.resources.api import ResourcesQuery, list_resources
from node.features.lifecycle.rules.api import QuotaQuery, list_quotas

RULES_PER_PAGE = 25

PAGES = PageGroup(
    __file__,
    Tab("Tag rules", "/policies/tags", position=20, actions=("inspect", "grant")),
    Tab("Quotas", "/policies/quotas", position=30),
)


@PAGES.get("/policies/tags")
async def show_tag_rules(view: View) -> Response:
    """List the tag rules."""
    query = ResourcesQuery(view["after"], RULES_PER_PAGE, kind=TAG_RULE_KIND)
    return view.render("tag_rules", rules=await view.api.call(list_resources, query))


@PAGES.get("/policies/quotas")
async def show_quotas(view: View) -> Response:
    """List the quotas with their usage."""
    query = QuotaQuery(view["after"], project=view["project"])
    return view.render("quotas", quotas=await view.api.call(list_quotas, query))
