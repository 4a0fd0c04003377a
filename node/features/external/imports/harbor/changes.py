"""The changes that make Meridian's resources follow a conversion.

Projects, accounts and role bindings follow Harbor in every run, so that a member who leaves there loses access here.
The draft already has the changes that people have made to them in Meridian. Any other resource is only created, so
that a later run cannot undo an edit.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Collection, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Literal, NamedTuple

import msgspec
import yaml

from consensus.model.projects import PROJECT_KIND
from consensus.model.rules import QUOTA_KIND, RETENTION_KIND
from consensus.state.read.events import EventType
from node.auth.kinds import ROBOT, ROLE_BINDING, USER
from node.client.api import ApiClient, ApiError, ApiUnavailable
from node.config.unit_fields import parse_spec
from node.features.content.history.events import EventQuery, list_events
from node.features.content.resources import api
from node.features.content.resources.documents import describe_values, to_mapping
from node.features.external.imports.harbor.draft import MEMBERS_FIELD, DeletedResource, Draft, Remark
from node.features.lifecycle.retention.kinds import RetentionPolicy
from node.resources.kinds import ORIGIN_FIELD
from node.schemas.resources import ApplyRequest, ResourceDocument

BATCH_SIZE = 200  # Cluster-wide resources per request.

_FOLLOWING_KINDS = (PROJECT_KIND, USER.name, ROBOT.name, ROLE_BINDING.name)
_UNLISTED_FIELDS = (ORIGIN_FIELD, MEMBERS_FIELD, "description")


class Change(NamedTuple):
    """A write. The `version` of its document makes it fail if someone else has changed the resource meanwhile."""

    action: Literal["create", "update", "delete"]
    document: ResourceDocument
    summary: str

    @property
    def resource(self) -> str:
        """The resource as KIND/NAME or KIND/PROJECT/NAME."""
        return _reference(self.document)


def deleted_resources(client: ApiClient, owner: str) -> set[DeletedResource]:
    """Return the deleted resources of an owner that the events still have. Raises the errors of `ApiClient`.

    Role bindings are left out, because they are the only resources that the import deletes itself.
    """
    deleted = set()
    for page in client.pages(list_events, EventQuery(types=EventType.RESOURCE_DELETED)):
        for event in page.items:
            old = {change.field: change.old for change in event.changes}
            if old.get("owner") == owner and not event.resource.startswith(f"{ROLE_BINDING.name}/"):
                deleted.add(DeletedResource(event.resource, old.get(f"spec.{ORIGIN_FIELD}")))
    return deleted


def plan_changes(draft: Draft, kinds: Collection[str], projects: Collection[str]) -> list[Change]:
    """Return the changes for the draft's documents, and add a note to it for each difference that remains.

    The draft must have all resources of `kinds` that Harbor's settings give to `projects`, which are Meridian's names.
    """
    # A project's retention policies are correct only together, so none is added to those of an earlier run.
    with_retention = draft.projects_with(RETENTION_KIND)

    changes = []
    for document in draft.documents:
        stored = draft.stored(document.kind, document.name, document.project)
        if stored and _visible_fields(draft, stored) == _visible_fields(draft, document):
            continue

        if stored and document.kind in _FOLLOWING_KINDS:
            summary = _describe_update(stored.spec, document.spec)
            changes.append(Change("update", msgspec.structs.replace(document, version=stored.version), summary))
        elif stored or (document.kind == RETENTION_KIND and document.project in with_retention):
            _note_difference(draft, document)
        else:
            changes.append(Change("create", msgspec.structs.replace(document, version=0), _describe(draft, document)))

    for document in draft.left_over():
        if document.kind not in kinds or _project_of(document) not in projects:
            continue
        if document.kind == ROLE_BINDING.name:
            changes.append(Change("delete", document, _describe_update(document.spec, {})))
        else:
            _note_difference(draft, document)
    return changes


def new_retention_policies(changes: Sequence[Change]) -> dict[str, list[RetentionPolicy]]:
    """Return the retention policies that the changes create, by project."""
    policies = defaultdict[str, list[RetentionPolicy]](list)
    for _, document, _ in changes:
        if document.kind == RETENTION_KIND:
            spec = parse_spec(document.spec, RetentionPolicy)
            policies[document.project].append(msgspec.convert(spec, RetentionPolicy))
    return policies


def preview_consequences(client: ApiClient, changes: Sequence[Change]) -> list[Remark]:
    """Return what the changes would do to existing images. The projects must exist."""
    consequences = []
    for project, documents in _batches(changes):
        try:
            result = client.call(api.apply_resources, ApplyRequest(resources=tuple(documents), dry_run=True))
        except ApiError as error:
            consequences.append(Remark(project, "unknown", error.message))
            continue
        if result.impact:
            consequences += [Remark(project, found.effect, found.summary) for found in result.impact.consequences]
            consequences += [Remark(project, "unknown", reason) for reason in result.impact.unchecked]
    return consequences


def apply_changes(client: ApiClient, changes: Sequence[Change]) -> tuple[list[Remark], list[Remark]]:
    """Make the changes, and return the failures and the warnings. Each project changes atomically.

    Raises:
        ApiUnavailable, RequestFailed: Meridian cannot be changed now.
    """
    deletions = defaultdict[str, list[ResourceDocument]](list)
    for action, document, _ in changes:
        if action == "delete":
            deletions[document.project].append(document)

    failures = []
    warnings = []
    for project, documents in _batches(changes):
        try:
            result = client.call(api.apply_resources, ApplyRequest(resources=tuple(documents)))
        except ApiUnavailable:
            raise
        except ApiError as error:
            failures.append(Remark(project, "resources", error.message))
            if not project:  # The role bindings that follow could name an account that someone else has just created.
                break
        else:
            warnings += [Remark(project, "warning", warning) for warning in result.warnings]
            _delete(client, deletions.pop(project, ()))  # At once, because the project's record already omits them.

    if not failures:
        for documents in deletions.values():
            _delete(client, documents)
    return failures, warnings


def _delete(client: ApiClient, documents: Sequence[ResourceDocument]) -> None:
    for document in documents:
        request = api.ResourceDeletion(document.kind, document.name, document.version, project=document.project)
        client.call(api.delete_resource, request)


def write_documents(path: Path, changes: Sequence[Change]) -> None:
    """Write the new and updated resources to a new file, which is private because it has secrets. Raises OSError."""
    documents = [to_mapping(change.document) for change in changes if change.action != "delete"]
    with open(path, "x", encoding="utf-8", opener=partial(os.open, mode=0o600)) as file:
        yaml.safe_dump_all(documents, file, sort_keys=False, explicit_start=True)


def _batches(changes: Sequence[Change]) -> list[tuple[str, list[ResourceDocument]]]:
    """Return the documents of each request with their project. The accounts and roles, which have none, come first."""
    by_project = defaultdict[str, list[ResourceDocument]](list)
    for action, document, _ in changes:
        if action != "delete":
            by_project[_project_of(document)].append(document)

    shared = by_project.pop("", [])
    batches = [("", shared[start : start + BATCH_SIZE]) for start in range(0, len(shared), BATCH_SIZE)]
    return [*batches, *by_project.items()]


def _project_of(document: ResourceDocument) -> str:
    if document.kind in (PROJECT_KIND, QUOTA_KIND):
        return document.name
    prefix: str = document.spec.get("prefix", "")  # Of an Upstream.
    return document.project or prefix


def _note_difference(draft: Draft, document: ResourceDocument) -> None:
    if document.kind == RETENTION_KIND:
        draft.note(document.project, "retention policies", "they differ from Harbor's rules now, and stay as they are")
    else:
        draft.note("", _reference(document), "it differs from Harbor's settings now, and stays as it is")


def _reference(document: ResourceDocument) -> str:
    return f"{document.kind}/{document.qualified_name}"


def _visible_fields(draft: Draft, document: ResourceDocument) -> dict[str, Any]:
    """Return a spec without its secrets, and without the switches and texts that a form has stored as empty."""
    secret_fields = draft.kinds[document.kind].secret_fields
    return {
        name: value for name, value in document.spec.items() if name not in secret_fields and value not in (False, "")
    }


def _describe(draft: Draft, document: ResourceDocument) -> str:
    fields = {name: value for name, value in _visible_fields(draft, document).items() if name not in _UNLISTED_FIELDS}
    if fields.get("repositories") == [f"{document.project}/**"]:
        del fields["repositories"]
    return "; ".join(describe_values(fields))


def _describe_update(before: dict[str, Any], after: dict[str, Any]) -> str:
    """Describe the changed fields, and of a role binding the subjects that gain and lose the role."""
    old_subjects = set(before.get("subjects", ()))
    new_subjects = set(after.get("subjects", ()))
    subjects = {"adds": sorted(new_subjects - old_subjects), "removes": sorted(old_subjects - new_subjects)}
    fields: dict[str, Any] = {label: names for label, names in subjects.items() if names}

    for name in before | after if after else ():
        if name != "subjects" and before.get(name) != after.get(name):
            fields[name] = "as in Harbor" if name == MEMBERS_FIELD else after.get(name, "default")
    return "; ".join(describe_values(fields))
