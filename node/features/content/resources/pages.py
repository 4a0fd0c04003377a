"""The list and the editor of every resource kind. They use only the kind's schema, so a new kind needs no code here."""

from __future__ import annotations

import difflib

import msgspec
from starlette.responses import Response

from node.console import forms
from node.console.client import Refusal
from node.console.navigation import Tab
from node.console.routing import PageGroup
from node.console.view import View
from node.features.content.resources import api
from node.resources.kinds import SINGLETON_NAME
from node.schemas.api import ApiRequest
from node.schemas.resources import ApplyResult, ResourceDocument

_NEW = "/settings/{kind}/new"
_EXISTING = "/settings/{kind}/resources/{name}"

PAGES = PageGroup(__file__, Tab("Settings", "/settings", position=10))


@PAGES.get("/settings")
async def show_kinds(view: View) -> Response:
    """List the kinds. A maintainer can manage only two of them."""
    kinds = (await view.api.call(api.list_kinds, ApiRequest())).items
    delegated = ("Robot", "RoleBinding") if view.can("grant") else ()
    return view.render("kinds", kinds=[kind for kind in kinds if view.can("inspect") or kind.name in delegated])


@PAGES.get("/settings/{kind}")
async def show_resources(view: View) -> Response:
    """List the resources of a kind."""
    kind = await _find_kind(view)
    found = await view.api.call(api.list_resources, api.ResourcesQuery(view["after"], kind=kind.name))
    return view.render("resources", kind=kind, resources=found)


@PAGES.get(_NEW)
@PAGES.get(_EXISTING)
async def show_editor(view: View, preview: ApplyResult | None = None) -> Response:
    """Show the form of a new or existing resource, and the result of a dry run if there is one."""
    kind = await _find_kind(view)
    current = await _find_resource(view)
    fields = forms.fields_of(kind.schema, current.spec if current else {})
    diff = _diff(preview) if preview else []
    return view.render("editor", kind=kind, current=current, fields=fields, preview=preview, diff=diff)


@PAGES.post(_NEW)
@PAGES.post(_EXISTING)
async def save(view: View) -> Response:
    """Preview or apply the form. The change is refused if the resource has changed since the form was opened."""
    kind = await _find_kind(view)
    current = await _find_resource(view)
    version = view.number("version")
    if current and current.version != version:
        message = f"{current.updated_by} has changed this resource since you opened it, so nothing was saved"
        raise Refusal(409, f"{message}. Open it again to see the change.")

    stored = current.spec if current else {}
    spec = forms.spec_from(forms.fields_of(kind.schema, stored), view.form, stored)
    name = SINGLETON_NAME if kind.singleton else view["name"].strip()

    is_preview = not view["apply"]
    request = api.ResourcePut(kind.name, name, spec, version, current.owner if current else "", dry_run=is_preview)
    result = await view.api.call(api.put_resource, request)
    if is_preview:
        return await show_editor(view, result)
    return view.redirect(f"/settings/{kind.name}", f"{kind.name} {name} was {result.changes[0].action}.")


@PAGES.post("/settings/{kind}/delete")
async def delete(view: View) -> Response:
    """Show the consequences of deleting a resource, and then delete it."""
    kind = (await _find_kind(view)).name
    name = view["name"]
    deletion = api.ResourceDeletion(kind, name, view.number("version"), dry_run=not view.form.get("confirmed"))
    result = await view.api.call(api.delete_resource, deletion)

    effects = ["The change takes effect in every region at once.", *result.warnings, *result.notes]
    question = view.confirm(f"Delete {kind} {name}?", "Delete", f"/settings/{kind}/resources/{name}", effects)
    return question or view.redirect(f"/settings/{kind}", f"{kind} {name} was deleted.")


async def _find_kind(view: View) -> api.KindSummary:
    for kind in (await view.api.call(api.list_kinds, ApiRequest())).items:
        if kind.name == view["kind"]:
            return kind
    raise Refusal(404, "there is no such kind of resource")


async def _find_resource(view: View) -> ResourceDocument | None:
    if "name" not in view.request.path_params:
        return None
    return await view.api.call(api.get_resource, api.ResourceQuery(view["kind"], view["name"]))


def _diff(result: ApplyResult) -> list[str]:
    """Return the lines of the change as YAML, each of which starts with "+", "-" or a space."""
    change = result.changes[0]
    diff = list(difflib.unified_diff(_yaml_lines(change.before), _yaml_lines(change.after), n=20))
    lines = [line for line in diff[2:] if not line.startswith("@@")]  # The first two lines name the files.
    return lines + [f"+  {name}: (the secret changes)" for name in change.changed_secrets]


def _yaml_lines(document: ResourceDocument | None) -> list[str]:
    if document is None:
        return []
    fields = {"kind": document.kind, "name": document.name, "spec": document.spec}
    return msgspec.yaml.encode(fields).decode().splitlines()
