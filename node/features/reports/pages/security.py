"""The Security page, and the report of one image with its scan and its admission verdict."""

from starlette.responses import Response

from node.console.client import Refusal
from node.console.mistakes import keeping_form
from node.console.navigation import Tab
from node.console.routing import PageGroup
from node.console.view import View
from node.features.identity.access.pages import has_permission
from node.features.reports.security_totals import get_security_totals
from node.features.security.admission import api as admission
from node.features.security.inspection.model import SEVERITIES
from node.features.security.scanning import api as scanning
from node.features.security.scanning.search import api as search
from node.features.security.scanning.upgrades import group_by_upgrade
from node.schemas.api import ApiRequest

PAGE_SIZE = 200

PAGES = PageGroup(__file__, Tab("Vulnerabilities", "/security", position=10))


@PAGES.get("/security")
async def search_vulnerabilities(view: View) -> Response:
    """List the images that match a search, or else show the totals and the images that are blocked or critical."""
    vulnerability = view["vulnerability"].strip()
    package = view["package"].strip()
    severity = next((level for level in SEVERITIES if level == view["severity"]), None)
    is_search = bool(vulnerability or package or severity)
    query = search.ContentQuery(vulnerability, package, severity or ("" if is_search else "critical"), view["after"])

    # A search reads every image, so the section's first page shows its form at once and gets the list as a live update.
    is_deferred = not (is_search or view["after"] or view.is_live)
    images = None
    if view.can("pull") and not is_deferred:
        with keeping_form(view):
            images = await view.api.call(search.search_contents, query)
    return view.render(
        "vulnerabilities",
        images=images,
        is_search=is_search,
        is_deferred=is_deferred,
        severities=SEVERITIES,
    )


@PAGES.get("/security/totals")
async def show_totals(view: View) -> Response:
    """Show the totals and the blocked images, which the Security page inserts above its search."""
    return view.render("security_totals", totals=await view.api.call(get_security_totals, ApiRequest()))


@PAGES.get("/security/images/{name:path}")
async def show_report(view: View) -> Response:
    """Show an image's report. The image page fetches only its summary, so that a slow report never delays that page."""
    image = _selector(view)
    start = view.number("after") if view["after"] else 0
    try:
        report = await view.api.call(scanning.get_scan, image)
        verdict = await view.api.call(admission.get_admission, scanning.ImageSelector(image.repository, report.digest))
    except Refusal as refusal:
        if not view["summary"] or refusal.status not in (409, 413):
            raise
        return view.render("scan", image=image, report=None, reason=str(refusal))

    may_push = await has_permission(view, "push", image.repository)
    rows = slice(start, start + PAGE_SIZE)
    upgrades = group_by_upgrade(report.findings)
    return view.render(
        "scan", image=image, report=report, verdict=verdict, may_push=may_push, rows=rows, upgrades=upgrades
    )


@PAGES.post("/scan")
async def scan_now(view: View) -> Response:
    """Scan an image again."""
    request = scanning.ScanRequest(view["repository"], view["digest"], rescan=True)
    report = await view.api.call(scanning.request_scan, request)
    return view.redirect(f"/security/images/{report.repository}@{report.digest}", "The scan has been requested.")


def _selector(view: View) -> scanning.ImageSelector:
    repository, _, reference = view["name"].partition("@" if "@" in view["name"] else ":")
    return scanning.ImageSelector(repository, reference)
