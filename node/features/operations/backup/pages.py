"""The console page of the backup schedules."""

from __future__ import annotations

from starlette.responses import Response

from node.console.navigation import Tab
from node.console.routing import PageGroup
from node.console.view import View
from node.features.operations.backup.schedule import list_backup_schedules
from node.schemas.api import ApiRequest

PAGES = PageGroup(__file__, Tab("Backups", "/operations/backups", position=20))


@PAGES.get("/operations/backups")
async def show_backups(view: View) -> Response:
    """Show the last run of each backup schedule."""
    listing = await view.api.call(list_backup_schedules, ApiRequest())
    return view.render("backups", schedules=listing.schedules)
