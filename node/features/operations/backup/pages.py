"""The console page of the backup schedules."""

from __future__ import annotations

from starlette.responses import Response

from node.console.navigation import Tab
from node.console.routing import PageGroup
from node.console.view import View
from node.features.operations.backup.schedule import BackupRunRequest, list_backup_schedules, run_backup_schedule
from node.schemas.api import ApiRequest

PAGES = PageGroup(__file__, Tab("Backups", "/operations/backups", position=20))


@PAGES.get("/operations/backups")
async def show_backups(view: View) -> Response:
    """Show the last run of each backup schedule."""
    listing = await view.api.call(list_backup_schedules, ApiRequest())
    return view.render("backups", schedules=listing.schedules)


@PAGES.post("/operations/backups")
async def run_backup(view: View) -> Response:
    """Run a schedule now."""
    status = await view.api.call(run_backup_schedule, BackupRunRequest(view["name"]))
    return view.redirect("/operations/backups", f"The backup {status.name} is starting. Its result will appear here.")
