"""The console page that lists recent changes."""

from __future__ import annotations

from starlette.responses import Response

from node.console.navigation import Tab
from node.console.routing import PageGroup
from node.console.view import View
from node.features.content.history.events import RecentEventQuery, list_recent_events

EVENTS_PER_PAGE = 50

PAGES = PageGroup(__file__, Tab("Changes", "/activity", position=10))


@PAGES.get("/activity")
async def show_activity(view: View) -> Response:
    """List the changes that the user may see, newest first."""
    query = RecentEventQuery(view["repositories"], view["types"], view["actor"], view["after"], EVENTS_PER_PAGE)
    events = await view.api.call(list_recent_events, query) if view.can("pull", "inspect") else None
    return view.render("activity", events=events)
