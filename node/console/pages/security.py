"""The search for vulnerabilities, the admission policies, and the security report of one image."""

from starlette.responses import Response

from node.console.client import Refusal
from node.console.pages.images import has_permission
from node.console.view import View, page
from node.features.content.resources.api import ResourcesQuery, list_resources
from node.features.security.admission import api as admission
from node.features.security.inspection.model import SEVERITIES
from node.features.security.scanning import api as scanning

PAGE_SIZE = 200


@page("GET", "/security")
async def search_vulnerabilities(view: View) -> Response:
    """List the images that have a vulnerability, a package or a severity, or else those with a critical finding."""
    vulnerability = view["vulnerability"].strip()
    package = view["package"].strip()
    severity = next((each for each in SEVERITIES if each == view["severity"]), None)
    is_search = bool(vulnerability or package or severity)
    query = scanning.ContentQuery(vulnerability, package, severity or ("" if is_search else "critical"), view["after"])
    images = await view.api.call(scanning.search_contents, query) if view.can("pull") else None
    return view.render("vulnerabilities", images=images, is_search=is_search, severities=SEVERITIES)


@page("GET", "/security/admission")
async def show_admission(view: View) -> Response:
    """List the policies and the exceptions, and on request one page of the tags that break the policies."""
    call = view.api.call
    request = admission.AdmissionPreviewQuery(after=view["after"])
    policies = await call(list_resources, ResourcesQuery(kind="AdmissionPolicy", limit=PAGE_SIZE))
    exceptions = await call(list_resources, ResourcesQuery(kind="VulnerabilityException", limit=PAGE_SIZE))
    preview = await call(admission.preview_admission, request) if view["preview"] else None
    return view.render("admission", policies=policies, exceptions=exceptions, preview=preview)


@page("GET", "/security/images/{name:path}")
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


@page("POST", "/scan")
async def scan_now(view: View) -> Response:
    """Scan an image again."""
    report = await view.api.call(scanning.request_scan, scanning.ScanRequest(view["repository"], view["digest"], True))
    return view.redirect(f"/security/images/{report.repository}@{report.digest}", "The scan has been requested.")


def _selector(view: View) -> scanning.ImageSelector:
    repository, _, reference = view["name"].partition("@" if "@" in view["name"] else ":")
    return scanning.ImageSelector(repository, reference)
