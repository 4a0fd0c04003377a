"""The REST operations on resources, which are the same for every kind.

A maintainer sees and changes only the resources of their projects, and the robots and role bindings of their
repositories.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated, Any

from msgspec import Meta

from consensus.model.projects import OptionalProject, project_of_resource, qualified_name, repositories_of
from consensus.model.spec import ResourceName
from consensus.state import resources
from consensus.state.view import ReadTxn
from node.access import Action
from node.errors import Conflict, NotFound
from node.management.operation import operation
from node.management.services import Services
from node.resources.plan import Key
from node.schemas.api import ApiRequest, Limit, NameCursor, Page, page_of
from node.schemas.base import Schema
from node.schemas.resources import ApplyRequest, ApplyResult, KindName, Owner, ProjectRequest, ResourceDocument, Version

MAX_PAGE_BYTES = 1024 * 1024  # A page ends early once its specs have this size.

DryRun = Annotated[bool, Meta(description="Whether to only report the change.")]
ExpectedVersion = Annotated[
    Version | None, Meta(description="The version that the resource must have, or 0 if it must not exist.")
]


class KindSummary(Schema, frozen=True):
    """A kind of resource.

    Attributes:
        since: The lowest cluster version that allows the kind.
        singleton: Whether the kind has at most one resource, whose name is "default".
        schema: The JSON Schema of the spec.
    """

    name: str
    since: int
    singleton: bool
    schema: dict[str, Any]


class AllResourcesQuery(ApiRequest, frozen=True):
    """A request for a page of the resources of all kinds."""

    after: NameCursor = ""
    limit: Limit = 100
    project: Annotated[OptionalProject, Meta(description="List only the resources of this project.")] = ""


class ResourcesQuery(AllResourcesQuery, frozen=True, kw_only=True):
    """A request for a page of the resources of one kind."""

    kind: KindName


class ResourceQuery(ProjectRequest, frozen=True):
    """A request for one resource."""

    kind: KindName
    name: ResourceName

    @property
    def qualified_name(self) -> str:
        """The name under which the resource is stored."""
        return qualified_name(self.project, self.name)


class ResourceDeletion(ResourceQuery, frozen=True):
    """A request to delete one resource."""

    version: ExpectedVersion = None
    dry_run: DryRun = False


class ResourcePut(ResourceQuery, frozen=True):
    """A request to create or replace one resource."""

    spec: dict[str, Any]
    version: ExpectedVersion = None
    owner: Owner = ""
    dry_run: DryRun = False


@operation("GET", "/kinds", Action.CONNECT)
async def list_kinds(services: Services, _: ApiRequest) -> Page[KindSummary]:
    """List the kinds of resource that this node supports, with the schemas of their specs."""
    items = tuple(
        KindSummary(name=kind.name, since=kind.since, singleton=kind.singleton, schema=kind.schema)
        for kind in services.resources.kinds.values()
    )
    return Page(items=items, next=None)


@operation("GET", "/resources", Action.INSPECT, delegated=Action.GRANT)
async def list_all_resources(services: Services, query: AllResourcesQuery) -> Page[ResourceDocument]:
    """List the resources of all kinds, sorted by kind and name."""
    return await _page(services, services.resources.kinds, query)


@operation("GET", "/resources/{kind}", Action.INSPECT, NotFound, delegated=Action.GRANT)
async def list_resources(services: Services, query: ResourcesQuery) -> Page[ResourceDocument]:
    """List the resources of one kind, sorted by name."""
    return await _page(services, [services.resources.find_kind(query.kind).name], query)


@operation("GET", "/resources/{kind}/{name}", Action.INSPECT, NotFound, delegated=Action.GRANT)
async def get_resource(services: Services, query: ResourceQuery) -> ResourceDocument:
    """Get one resource."""
    kind = services.resources.find_kind(query.kind).name
    stored = await services.read(lambda txn: resources.get_resource(txn, kind, query.qualified_name))
    if stored is None or not _is_visible(services, stored):
        raise NotFound(f"{kind} {query.qualified_name} not found")
    return services.resources.to_document(stored)


@operation("PUT", "/resources/{kind}/{name}", Action.MANAGE, NotFound, Conflict, delegated=Action.GRANT)
async def put_resource(services: Services, put: ResourcePut) -> ApplyResult:
    """Create or replace one resource."""
    kind = services.resources.find_kind(put.kind).name
    document = ResourceDocument(
        kind=kind, project=put.project, name=put.name, spec=put.spec, version=put.version, owner=put.owner
    )
    request = ApplyRequest(resources=(document,), dry_run=put.dry_run)
    return await services.resources.apply(request, path="", caller=services.caller)


@operation("DELETE", "/resources/{kind}/{name}", Action.MANAGE, NotFound, Conflict, delegated=Action.GRANT)
async def delete_resource(services: Services, deletion: ResourceDeletion) -> ApplyResult:
    """Delete one resource."""
    return await services.resources.delete(
        deletion.kind, deletion.qualified_name, deletion.version, dry_run=deletion.dry_run, caller=services.caller
    )


@operation("POST", "/apply", Action.MANAGE, Conflict, delegated=Action.GRANT)
async def apply_resources(services: Services, request: ApplyRequest) -> ApplyResult:
    """Create, replace and prune several resources as one atomic change.

    The response is sent once the change is in effect in every region.
    """
    return await services.resources.apply(request, caller=services.caller)


def _is_visible(services: Services, stored: resources.StoredResource) -> bool:
    caller = services.caller
    kind = services.resources.kinds[stored.kind]
    project = project_of_resource(stored.kind, stored.name)
    if caller.allows(Action.INSPECT) or (project and caller.allows(Action.GRANT, repositories_of(project))):
        return True
    return not project and caller.may_manage(stored.kind, stored.name, kind.without_secrets(stored.spec))


async def _page(services: Services, kinds: Iterable[str], query: AllResourcesQuery) -> Page[ResourceDocument]:
    after_kind, _, after_name = query.after.partition("/")

    def read(txn: ReadTxn) -> list[resources.StoredResource]:
        found: list[resources.StoredResource] = []
        for kind in kinds:
            if kind < after_kind:
                continue
            after = after_name if kind == after_kind else ""
            if query.project:
                candidates = resources.list_section(txn, resources.Section(kind, query.project))
                found += [
                    resource for resource in candidates if resource.name > after and _is_visible(services, resource)
                ]
            elif services.caller.allows(Action.INSPECT):
                found += resources.list_resources(txn, kind, after, query.limit + 1 - len(found))
            else:
                candidates = resources.list_resources(txn, kind, after)
                found += [resource for resource in candidates if _is_visible(services, resource)]
        return found

    stored = await services.read(read)

    limit = 0
    size_bytes = 0
    while limit < min(query.limit, len(stored)) and size_bytes < MAX_PAGE_BYTES:
        size_bytes += len(stored[limit].spec)
        limit += 1

    documents = [services.resources.to_document(resource) for resource in stored[: limit + 1]]
    return page_of(documents, limit, lambda document: "/".join(Key.of(document)))
