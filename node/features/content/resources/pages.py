"""The list and the editor of every resource kind. They use only the kind's schema, so a new kind needs no code here."""

from __future__ import annotations

import asyncio
import difflib
from collections.abc import Iterable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any
from urllib.parse import quote

import msgspec
from starlette.responses import Response

from consensus.model.projects import PROJECT_KIND, repositories_of, split_name
from node.console import forms
from node.console.client import Refusal
from node.console.fields import FormField, fields_of
from node.console.navigation import Tab
from node.console.routing import PageGroup
from node.console.view import View
from node.features.content.resources import api
from node.features.content.resources.choices import get_choices
from node.features.content.resources.documents import InvalidDocuments, parse_documents, to_mapping
from node.features.content.resources.visibility import RULE_KINDS
from node.resources.kinds import GROUP_PURPOSES, ORIGIN_FIELD, SINGLETON_NAME, KindGroup
from node.resources.singletons import with_resets
from node.schemas.api import ApiRequest, ErrorDetail
from node.schemas.resources import MANUAL_OWNER, ApplyResult, ProjectRequest, ResourceDocument

_NEW = "/settings/{kind}/new"
_EXISTING = "/settings/{kind}/resources/{name:path}"
_ACCESS_KINDS = (PROJECT_KIND, "Robot", "RoleBinding", "WorkloadIdentity")  # Pruning these would lock people out.

RESOURCES_PER_KIND = 5  # On the page of a group.
MAX_YAML_CHARACTERS = 128 * 1024

PAGES = PageGroup(__file__, Tab("Settings", "/settings", position=10))


@PAGES.get("/settings")
async def show_groups(view: View) -> Response:
    """List the groups with their kinds."""
    return view.render("kinds", groups=await _kinds_by_group(view), purposes=GROUP_PURPOSES)


@PAGES.get("/settings/groups/{group}")
async def show_group(view: View) -> Response:
    """List the first resources of every kind in a group."""
    groups = await _kinds_by_group(view)
    group = KindGroup.__members__.get(view["group"].upper())
    if group is None or group not in groups:
        raise Refusal(404, "there is no such group of settings, or you cannot see any of them")

    resources = {}
    for kind in groups[group]:
        query = api.ResourcesQuery(limit=RESOURCES_PER_KIND, kind=kind.name)
        resources[kind.name] = await view.api.call(api.list_resources, query)
    return view.render("kind_group", groups=groups, group=group, resources=resources)


@PAGES.get("/settings/{kind}")
async def show_resources(view: View) -> Response:
    """List the resources of a kind."""
    kind = await _find_kind(view)
    found = await view.api.call(api.list_resources, api.ResourcesQuery(view["after"], kind=kind.name))
    return view.render("resources", kind=kind, group=KindGroup(kind.group), resources=found)


@PAGES.get(_NEW)
@PAGES.get(_EXISTING)
async def show_editor(view: View, preview: ApplyResult | None = None, entered: Mapping[str, Any] = {}) -> Response:
    """Show the form of a new or existing resource, and the result of a dry run of the spec `entered`."""
    kind = await _find_kind(view)
    current = await _find_resource(view)
    shown = preview.changes[0].after if preview else current  # The API has removed the secrets of both.
    project = shown.project if shown else view["project"]
    choices = await find_choices(view, project)
    own_projects = choices.get("projects", ()) if kind.max_per_project and not view.can("manage") else ()
    if own_projects and not (current or view.form or project in own_projects):
        project = own_projects[0]

    fields = _fields(kind, project, current)
    unsuitable = {field.name for field in fields if project and field.schema.get("x-cluster-wide")}
    fields = [field for field in fields if field.name not in unsuitable or _has_value(view, field, current)]
    stored_form = forms.form_from(fields, current.spec if current else {})
    is_form_submitted = bool(view.form) and "yaml" not in view.form
    return view.render(
        "editor",
        kind=kind,
        current=current,
        project=project,
        back=_list_path(kind.name, project),
        fields=sorted(fields, key=partial(_position_in_form, kind)),
        folded=_folded_fields(kind, fields, (current, shown)),
        form=view.form if is_form_submitted else forms.form_from(fields, {**entered, **(shown.spec if shown else {})}),
        unedited=view.form.get("unedited") or forms.checksums(fields, stored_form),
        name=shown.name if shown else "",
        choices=choices,
        own_projects=own_projects,
        yaml="" if view.refusal else "\n".join(_yaml_lines(shown)),
        preview=preview,
        diff=_diff(preview) if preview else [],
    )


@PAGES.post(_NEW)
@PAGES.post(_EXISTING)
async def save(view: View) -> Response:
    """Preview or apply the form or the pasted YAML. A change that may block or remove images needs a confirmation."""
    kind = await _find_kind(view)
    current = await _find_resource(view)
    if current and current.read_only:
        raise Refusal(403, "only an administrator can change a cluster-wide rule")

    document = await _pasted_document(view, kind, current) if "yaml" in view.form else _entered(view, kind, current)
    version = view.number("version")
    disables_account = kind.name in ("User", "Robot") and document.spec.get("disabled")  # The API checks its version.
    if current and current.version != version and not disables_account:
        _continue_from(view, kind, current)
        message = f"{current.updated_by} has changed this resource since you opened it, so nothing was saved"
        raise Refusal(409, f"{message}. Preview your change again, to compare it with the new version.")

    new_owner = MANUAL_OWNER if kind.name in _ACCESS_KINDS else ""
    owner = current.owner if current else new_owner
    request = api.ResourcePut(kind.name, document.name, document.spec, version, owner, project=document.project)
    if not view["confirmed"]:
        preview = await _put(view, kind, msgspec.structs.replace(request, dry_run=True))
        if not view["apply"] or (preview.impact and preview.impact.needs_confirmation):
            return await show_editor(view, preview, document.spec)

    result = await _put(view, kind, request)
    message = f"{kind.title} {request.qualified_name} was {result.changes[0].action}."
    return view.redirect(_list_path(kind.name, document.project), message)


def _continue_from(view: View, kind: api.KindSummary, newer: ResourceDocument) -> None:
    """Base the submitted form on a newer version of its resource. The fields that the user has edited are kept."""
    if "yaml" not in view.form:
        view.form = forms.merge(_fields(kind, newer.project, newer), view.form, view["unedited"], newer.spec)
    view.form["version"] = str(newer.version)
    view.form.pop("unedited", None)


def _entered(view: View, kind: api.KindSummary, current: ResourceDocument | None) -> ResourceDocument:
    """Return the resource that the form describes."""
    project = current.project if current else view["project"]
    spec = forms.spec_from(_fields(kind, project, current), view.form, current.spec if current else {})
    if current is None:
        return ResourceDocument(kind.name, SINGLETON_NAME if kind.singleton else view["name"], spec, project=project)

    if kind.singleton:  # The form showed every field of this version, so an empty one was cleared.
        spec = with_resets(current.spec, spec)
    return ResourceDocument(kind.name, current.name, spec, project=project)


async def _pasted_document(view: View, kind: api.KindSummary, current: ResourceDocument | None) -> ResourceDocument:
    """Return the resource in the pasted YAML, which must be the one that is being edited."""
    text = view.form["yaml"]
    if not view.can("manage", "grant"):
        raise Refusal(403, "changing a resource needs the permission manage or grant")
    if len(text) > MAX_YAML_CHARACTERS:
        raise _invalid_yaml(f"the text exceeds the limit of {MAX_YAML_CHARACTERS} characters")
    try:
        documents = await asyncio.to_thread(parse_documents, text, "YAML")
    except InvalidDocuments as error:
        raise _invalid_yaml(*error.args) from error

    if [document.resource.kind for document in documents] != [kind.name]:
        raise _invalid_yaml(f"paste one document with `kind: {kind.name}`")
    pasted = documents[0].resource
    if pasted.read_only:
        raise _invalid_yaml("this is a partial view of a cluster-wide rule")

    project = pasted.project or (current.project if current else view["project"])
    document = ResourceDocument(kind.name, pasted.name, pasted.spec, project=project)
    if current and document.qualified_name != current.qualified_name:
        raise _invalid_yaml(f"the document describes {document.qualified_name}, and not {current.qualified_name}")
    return document


def _invalid_yaml(*messages: str) -> Refusal:
    return Refusal(400, *(ErrorDetail("INVALID", message, "yaml") for message in messages))


async def _put(view: View, kind: api.KindSummary, request: api.ResourcePut) -> ApplyResult:
    try:
        return await view.api.call(api.put_resource, request)
    except Refusal as refusal:
        if request.version == 0 and refusal.problems[0].field == "version":
            message = f"{kind.name} {request.qualified_name} exists already; edit it, or choose another name"
            raise Refusal(409, ErrorDetail("CONFLICT", message, "name")) from refusal
        raise


@PAGES.post("/settings/{kind}/delete")
async def delete(view: View) -> Response:
    """Show the consequences of deleting a resource, and then delete it."""
    summary = await _find_kind(view)
    kind = summary.name
    project, name = split_name(view["name"])
    is_preview = not view.form.get("confirmed")
    deletion = api.ResourceDeletion(kind, name, view.number("version"), dry_run=is_preview, project=project)
    result = await view.api.call(api.delete_resource, deletion)

    title = f"{summary.title} {deletion.qualified_name}"
    back = f"/settings/{kind}/resources/{deletion.qualified_name}"
    effects = ["The change takes effect in every region at once.", *result.warnings, *result.notes]
    question = view.confirm(f"Delete {title}?", "Delete", back, effects, result.impact)
    return question or view.redirect(_list_path(kind, project), f"{title} was deleted.")


def _list_path(kind: str, project: str) -> str:
    """Return the page that lists a resource."""
    if not project:
        return f"/settings/{kind}"
    tabs = {"RoleBinding": "/members", "Robot": "/robots", "WorkloadIdentity": "/robots", "Webhook": "/webhooks"}
    return f"/projects/{quote(project)}{tabs.get(kind, '/rules')}"


def _fields(kind: api.KindSummary, project: str, current: ResourceDocument | None) -> list[FormField]:
    """Return the fields of the form. Those that an import sets appear only if they have a value."""
    fields = []
    for field in fields_of(kind.schema):
        is_set = current is not None and field.name in current.spec
        if not is_set and field.name in (ORIGIN_FIELD, "imported_members"):
            continue
        fields.append(_repositories_field(field, kind, project) if field.name == "repositories" else field)
    return fields


def _position_in_form(kind: api.KindSummary, field: FormField) -> int:
    """Put the repositories first, and then the main fields in their own order."""
    first = ("repositories", *kind.main_fields) if kind.main_fields else ()
    return first.index(field.name) if field.name in first else len(first)


def _folded_fields(
    kind: api.KindSummary, fields: list[FormField], documents: Iterable[ResourceDocument | None]
) -> list[FormField]:
    """Return the optional fields that are not among the kind's main ones, and that none of the documents sets."""
    if not kind.main_fields:
        return []
    shown = set(kind.main_fields).union(*(document.spec for document in documents if document))
    return [field for field in fields if not field.is_required and field.name not in shown]


def _has_value(view: View, field: FormField, current: ResourceDocument | None) -> bool:
    is_stored = current is not None and field.name in current.spec
    return is_stored or bool(forms.checked_values(view.form, f"spec.{field.name}"))


def _repositories_field(field: FormField, kind: api.KindSummary, project: str) -> FormField:
    """Offer the projects in a cluster-wide resource. In a project, the field defaults to all of the project."""
    if not project:
        return replace(field, schema={"x-choices": "repositories", **field.schema})
    if kind.name == "Robot":
        return field

    description = f"{field.schema.get('description', '')} Leave it empty for the whole project."
    schema = {**field.schema, "description": description, "examples": [f"{project}/app", repositories_of(project)]}
    return replace(field, is_required=False, schema=schema)


async def find_choices(view: View, project: str = "") -> dict[str, Any]:
    """Return the values for the pickers of a form, by the keyword `x-choices`. There are none if the API refuses."""
    if not view.can("inspect", "grant"):
        return {}
    try:
        choices = await view.api.call(get_choices, ProjectRequest(project=project))
    except Refusal:  # The form must still appear, for example to correct the name of the project.
        return {}
    return msgspec.structs.asdict(choices) | {"repositories": tuple(map(repositories_of, choices.projects))}


async def _kinds_by_group(view: View) -> dict[KindGroup, list[api.KindSummary]]:
    """Return the groups that have kinds. A maintainer sees only the kinds that can concern a project."""
    kinds = (await view.api.call(api.list_kinds, ApiRequest())).items
    if not view.can("inspect"):
        kinds = tuple(kind for kind in kinds if view.can("grant") and (kind.max_per_project or kind.name in RULE_KINDS))

    by_title = sorted(kinds, key=lambda kind: kind.title.lower())
    groups = {group: [kind for kind in by_title if kind.group == group] for group in KindGroup}
    return {group: members for group, members in groups.items() if members}


async def _find_kind(view: View) -> api.KindSummary:
    for kind in (await view.api.call(api.list_kinds, ApiRequest())).items:
        if kind.name == view["kind"]:
            return kind
    raise Refusal(404, "there is no such kind of resource")


async def _find_resource(view: View) -> ResourceDocument | None:
    if "name" not in view.request.path_params:
        return None
    project, name = split_name(view["name"])
    return await view.api.call(api.get_resource, api.ResourceQuery(view["kind"], name, project=project))


def _diff(result: ApplyResult) -> list[str]:
    """Return the lines of the change as YAML, each of which starts with "+", "-" or a space."""
    change = result.changes[0]
    diff = list(difflib.unified_diff(_yaml_lines(change.before), _yaml_lines(change.after), n=20))
    lines = [line for line in diff[2:] if not line.startswith("@@")]  # The first two lines name the files.
    return lines + [f"+  {name}: (the secret changes)" for name in change.changed_secrets]


def _yaml_lines(document: ResourceDocument | None) -> list[str]:
    if document is None:
        return []
    fields = to_mapping(ResourceDocument(document.kind, document.name, document.spec, project=document.project))
    return msgspec.yaml.encode(fields).decode().splitlines()
