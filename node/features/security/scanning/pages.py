"""The console page that searches for vulnerabilities."""

from __future__ import annotations

from starlette.responses import Response

from node.console.navigation import Tab
from node.console.routing import PageGroup
from node.console.view import View
from node.features.security.inspection.model import SEVERITIES
from node.features.security.scanning.search import api as search

PAGES = PageGroup(__file__, Tab("Vulnerabilities", "/security", position=10))


@PAGES.get("/security")
async def search_vulnerabilities(view: View) -> Response:
    """List the images that have a vulnerability, a package or a severity, or else those with a critical finding."""
    vulnerability = view["vulnerability"].strip()
    package = view["package"].strip()
    severity = next((level for level in SEVERITIES if level == view["severity"]), None)
    is_search = bool(vulnerability or package or severity)
    query = search.ContentQuery(vulnerability, package, severity or ("" if is_search else "critical"), view["after"])

    # A search reads every image, so the section's first page shows its form at once and gets the list as a live update.
    is_deferred = not (is_search or view["after"] or view.is_live)
    images = await view.api.call(search.search_contents, query) if view.can("pull") and not is_deferred else None
    return view.render(
        "vulnerabilities", images=images, is_search=is_search, is_deferred=is_deferred, severities=SEVERITIES
    )
