"""The console page of the admission policies."""

from __future__ import annotations

from functools import partial

from starlette.responses import Response

from node.console.navigation import Tab
from node.console.routing import PageGroup
from node.console.view import View
from node.features.content.resources.api import ResourcesQuery, list_resources
from node.features.security.admission import api as admission

PAGE_SIZE = 20

PAGES = PageGroup(__file__, Tab("Admission", "/security/admission", position=20, actions=("inspect", "grant")))


@PAGES.get("/security/admission")
async def show_admission(view: View) -> Response:
    """List the policies and the exceptions, and on request one page of the tags that break the policies."""
    project = view["project"]
    request = admission.AdmissionPreviewQuery(after=view["after"], project=project)
    query_of = partial(ResourcesQuery, limit=PAGE_SIZE, project=project, cluster_rules=bool(project))
    policies = await view.api.call(list_resources, query_of(kind="AdmissionPolicy"))
    exceptions = await view.api.call(list_resources, query_of(kind="VulnerabilityException"))
    preview = await view.api.call(admission.preview_admission, request) if view["preview"] else None
    return view.render("admission", policies=policies, exceptions=exceptions, preview=preview)
