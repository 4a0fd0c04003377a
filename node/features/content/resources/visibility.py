"""The resources that a caller can read.

The permission inspect shows everything. A maintainer sees the resources of their projects, and a read-only view of the
cluster-wide rules that apply to their projects.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from consensus.model import globs
from consensus.model.projects import (
    NO_PROJECT,
    PROJECT_KIND,
    can_match_project,
    project_of,
    project_of_resource,
    repositories_of,
)
from consensus.model.resource_index import StoredResource
from consensus.model.rules import QUOTA_KIND, SETTINGS_KIND
from consensus.state.read.resources import Section, list_resources, list_section
from consensus.state.read.view import ReadTxn
from node.access import Action, Caller
from node.schemas.resources import ResourceDocument

if TYPE_CHECKING:  # The CLI imports this module, and would start more slowly.
    from node.resources.service import ResourceService

# The kinds that limit what a project can do. Those that hold URLs, credentials or grants are left out on purpose.
RULE_KINDS = (
    "AdmissionPolicy",
    "DurabilityRule",
    "Quota",
    "ReplicationRule",
    "ResidencyRule",
    "RetentionPolicy",
    "TagRule",
)
_VIEWED_KINDS = (*RULE_KINDS, SETTINGS_KIND)
_HIDDEN_FIELDS = ("ignore_pulls_by", "blocks")  # These can name the robots and the images of other projects.


def maintained_projects(txn: ReadTxn, caller: Caller) -> list[str]:
    """Return the sorted projects that the caller maintains. Those that a grant names need no `Project` resource."""
    names = {project_of(glob) for glob in caller.granted_globs(Action.GRANT)}
    patterns = {name for name in names if globs.literal_prefix(name) != name}
    if patterns:
        names.update(stored.name for stored in list_resources(txn, PROJECT_KIND))
    return sorted(name for name in names - patterns if caller.allows(Action.GRANT, repositories_of(name)))


def maintains_resource(service: ResourceService, caller: Caller, resource: str) -> bool:
    """Return whether `KIND/NAME` is a project that the caller maintains, or a resource of one."""
    kind, _, name = resource.partition("/")
    if kind not in service.kinds:  # The name of an internal resource can have a slash too.
        return False
    project = project_of_resource(kind, name)
    return bool(project) and caller.allows(Action.GRANT, repositories_of(project))


def may_read_values(service: ResourceService, caller: Caller, resource: str) -> bool:
    """Return whether the caller may see the old and new values in the events of `KIND/NAME`."""
    return caller.allows(Action.INSPECT) or maintains_resource(service, caller, resource)


class VisibleResources:
    """The resources that one caller can read in one transaction."""

    def __init__(self, txn: ReadTxn, service: ResourceService, caller: Caller) -> None:
        self._txn = txn
        self._service = service
        self._caller = caller
        self._sees_all = caller.allows(Action.INSPECT)
        self._maintained = set() if self._sees_all else set(maintained_projects(txn, caller))

    def document(self, stored: StoredResource) -> ResourceDocument | None:
        """Return a resource as the caller sees it, or None if it is hidden."""
        project = project_of_resource(stored.kind, stored.name)
        if self._sees_all or project in self._maintained:
            return self._service.to_document(stored)
        if project:
            return None
        return self._view_of_rule(stored, self._maintained)

    def of_kind(self, kind: str) -> list[ResourceDocument]:
        """Return the resources of a kind for a maintainer. It reads none that belong to other projects."""
        projects = sorted(self._maintained)
        if kind in _VIEWED_KINDS:
            projects.append(NO_PROJECT)
        return [document for project in projects for document in self.of_project(kind, project)]

    def of_project(self, kind: str, project: str) -> list[ResourceDocument]:
        """Return the resources of a kind that belong to a project."""
        if project and not self._may_read(project):
            return []
        documents = map(self.document, list_section(self._txn, Section(kind, project)))
        return [document for document in documents if document]

    def cluster_rules(self, kind: str, project: str) -> list[ResourceDocument]:
        """Return read-only views of the cluster-wide rules of a kind that apply to a project."""
        if kind not in _VIEWED_KINDS or not self._may_read(project):
            return []
        views = (self._view_of_rule(stored, [project]) for stored in list_section(self._txn, Section(kind, NO_PROJECT)))
        return [view for view in views if view]

    def _may_read(self, project: str) -> bool:
        return self._sees_all or self._caller.allows(Action.GRANT, repositories_of(project))

    def _view_of_rule(self, stored: StoredResource, projects: Collection[str]) -> ResourceDocument | None:
        """Return a cluster-wide rule without the globs of other projects, or None if it applies to none of these."""
        if stored.kind == SETTINGS_KIND:
            return self._view_of_default_quota(stored, projects)
        if stored.kind == QUOTA_KIND:
            return replace(self._service.to_document(stored), read_only=True) if stored.name in projects else None
        if stored.kind not in RULE_KINDS:
            return None

        document = self._service.to_document(stored)
        selected = self._service.kinds[stored.kind].value_of("repositories", document.spec) or ()
        relevant = [glob for glob in selected if any(can_match_project(glob, project) for project in projects)]
        if not relevant:
            return None

        spec: dict[str, Any] = {name: value for name, value in document.spec.items() if name not in _HIDDEN_FIELDS}
        return replace(document, spec=spec | {"repositories": relevant}, read_only=True)

    def _view_of_default_quota(self, stored: StoredResource, projects: Collection[str]) -> ResourceDocument | None:
        """Return the cluster's settings with only the default quota, or None if it applies to none of the projects."""
        document = self._service.to_document(stored)
        if document.spec.get("default_quota") is None or all(map(self._txn.project_limits().has_own_quota, projects)):
            return None
        return replace(document, spec={"default_quota": document.spec["default_quota"]}, read_only=True)
