"""The tag rules and the quotas."""

from __future__ import annotations

from starlette.responses import Response

from consensus.model.projects import repositories_of
from consensus.model.rules import TAG_RULE_KIND
from node.console.client import Refusal
from node.console.navigation import Tab
from node.console.routing import PageGroup
from node.console.view import View
from node.features.content.resources.api import ResourcesQuery, list_resources
from node.features.content.resources.pages import find_choices
from node.features.identity.access.pages import has_permission
from node.features.lifecycle.rules.api import QuotaQuery, QuotaStatus, list_quotas
from node.schemas.api import MAX_PAGE_SIZE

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
    quotas = await view.api.call(list_quotas, query)
    choices = await find_choices(view) if view.can("manage") and not view.is_live else {}
    return view.render("quotas", quotas=quotas, projects=choices.get("projects", ()))


async def find_quota(view: View, project: str) -> QuotaStatus | None:
    """Return a project's limits and usage for the template `quota_parts`, or None if the user may not see them."""
    may_see = view.can("inspect") or await has_permission(view, "pull", repositories_of(project))
    if not may_see:  # A refusal would be in the audit trail.
        return None

    try:
        return (await view.api.call(list_quotas, QuotaQuery(project=project))).items[0]
    except Refusal as refusal:
        if refusal.status not in (400, 403):  # The first segment of a repository can be too long for a project.
            raise
        return None


async def find_full_quotas(view: View) -> list[QuotaStatus]:
    """Return the quotas that the user may see and that have reached a limit."""
    full = []
    after = "" if view.can("pull", "inspect") else None
    while after is not None:
        page = await view.api.call(list_quotas, QuotaQuery(after, MAX_PAGE_SIZE))
        full += [quota for quota in page.items if quota.reached_limits]
        after = page.next
    return full
