"""The security report of one image, with its scan and its admission verdict."""

from starlette.responses import Response

from node.console.client import Refusal
from node.console.routing import PageGroup
from node.console.view import View
from node.features.identity.access.pages import has_permission
from node.features.security.admission import api as admission
from node.features.security.scanning import api as scanning

PAGE_SIZE = 200

PAGES = PageGroup(__file__)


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
    return view.render("scan", image=image, report=report, verdict=verdict, may_push=may_push, rows=rows)


@PAGES.post("/scan")
async def scan_now(view: View) -> Response:
    """Scan an image again."""
    request = scanning.ScanRequest(view["repository"], view["digest"], rescan=True)
    report = await view.api.call(scanning.request_scan, request)
    return view.redirect(f"/security/images/{report.repository}@{report.digest}", "The scan has been requested.")


def _selector(view: View) -> scanning.ImageSelector:
    repository, _, reference = view["name"].partition("@" if "@" in view["name"] else ":")
    return scanning.ImageSelector(repository, reference)
