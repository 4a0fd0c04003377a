"""The console page that lists recent changes."""

from __future__ import annotations

from msgspec.structs import replace
from starlette.responses import Response

from node.console.mistakes import keeping_form
from node.console.navigation import Tab
from node.console.routing import PageGroup
from node.console.view import View
from node.features.content.history.events import EventRecord, RecentEventQuery, list_recent_events
from node.features.content.history.filters import activity_filters
from node.schemas.api import Page

EVENTS_PER_PAGE = 50
MAX_EMPTY_PAGES = 40  # Together they cover 2,000,000 events. A link leads to the older ones.
REFRESH_SECONDS = 2
SLOW_REFRESH_SECONDS = 60  # For a page that had to search far back.

PAGES = PageGroup(__file__, Tab("Changes", "/activity", position=10))


@PAGES.get("/activity")
async def show_activity(view: View) -> Response:
    """List the changes that the user may see, newest first. A filter by type or actor also finds system events."""
    if not view.can("pull", "inspect"):
        return view.render("activity", events=Page(items=(), next=None), refresh_seconds=SLOW_REFRESH_SECONDS)

    filters = activity_filters(view)
    hide_system = not (view["system"] or filters.types or filters.actor)
    query = RecentEventQuery(**filters._asdict(), after=view["after"], limit=EVENTS_PER_PAGE, hide_system=hide_system)

    events = Page[EventRecord](items=(), next=None)
    with keeping_form(view):
        events = await view.api.call(list_recent_events, query)
    if events.items or not events.next:
        return view.render("activity", events=events, refresh_seconds=REFRESH_SECONDS)

    older = await _skip_empty_pages(view, replace(query, after=events.next)) if view.is_live else None
    return view.render("activity", events=older, refresh_seconds=SLOW_REFRESH_SECONDS)


async def _skip_empty_pages(view: View, query: RecentEventQuery) -> Page[EventRecord]:
    for _ in range(MAX_EMPTY_PAGES):
        events = await view.api.call(list_recent_events, query)
        if events.items or not events.next:
            break
        query = replace(query, after=events.next)
    return events
