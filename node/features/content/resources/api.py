"""The REST operations on resources, which are the same for every kind.

A maintainer changes only the resources of their projects, and the robots and role bindings of their repositories. The
module `visibility` decides what a caller sees.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from functools import partial
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from consensus.model.projects import OptionalProject, qualified_name
from consensus.model.spec import ResourceName
from consensus.state.read import resources
from consensus.state.read.view import ReadTxn
from node.access import Action
from node.errors import Conflict, NotFound
from node.features.content.resources.visibility import VisibleResources
from node.management.operation import operation
from node.management.reads import read_in_background
from node.management.services import Services
from node.resources.plan import Key
from node.schemas.api import ApiRequest, Limit, NameCursor, Page, page_of
from node.schemas.base import Schema
from node.schemas.resources import (
    ApplyRequest,
    ApplyResult,
    KindName,
    Owner,
    ProjectRequest,
    ResourceDocument,
    StateSource,
    Version,
)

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
        max_per_project: The number of resources that a project can have. With 0, the kind is only cluster-wide.
        schema: The JSON Schema of the spec.
        title: The name for people, such as "CI identity".
        group: The heading under which the console lists the kind.
        state: The operation that reports the states of the resources, or null.
        main_fields: The fields that most people need, or none if the kind has only a few.
    """

    name: str
    since: int
    singleton: bool
    schema: dict[str, Any]
    max_per_project: int = 0
    title: str = ""
    group: str = ""
    state: StateSource | None = None
    main_fields: tuple[str, ...] = ()


class AllResourcesQuery(ApiRequest, frozen=True):
    """A request for a page of the resources of all kinds."""

    after: NameCursor = ""
    limit: Limit = 100
    project: Annotated[OptionalProject, Meta(description="List only the resources of this project.")] = ""
    cluster_rules: Annotated[
        bool, Meta(description="Whether to add read-only views of the cluster-wide rules that apply to `project`.")
    ] = False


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
        KindSummary(
            name=kind.name,
            since=kind.since,
            singleton=kind.singleton,
            schema=kind.schema,
            max_per_project=kind.max_per_project,
            title=kind.title or re.sub("(?<=[a-z])(?=[A-Z])", " ", kind.name).capitalize(),
            group=kind.group,
            state=kind.state,
            main_fields=kind.main_fields,
        )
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

    def read(txn: ReadTxn) -> ResourceDocument | None:
        stored = resources.get_resource(txn, kind, query.qualified_name)
        return VisibleResources(txn, services.resources, services.caller).document(stored) if stored else None

    document = await services.read(read)
    if document is None:
        may_lack_project = services.resources.kinds[kind].max_per_project and not query.project
        hint = " (add --project for a project's resource)" if may_lack_project else ""
        raise NotFound(f"{kind} {query.qualified_name} not found{hint}")
    return document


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


async def _page(services: Services, kinds: Iterable[str], query: AllResourcesQuery) -> Page[ResourceDocument]:
    read = partial(_read_documents, services, kinds, query)
    reads_one_page = services.caller.allows(Action.INSPECT) and not query.project
    documents = await (services.read(read) if reads_one_page else read_in_background(services, read))

    limit = 0
    size_bytes = 0
    while limit < min(query.limit, len(documents)) and size_bytes < MAX_PAGE_BYTES:
        size_bytes += len(msgspec.json.encode(documents[limit].spec))
        limit += 1
    return page_of(documents, limit, lambda document: "/".join(Key.of(document)))


def _read_documents(
    services: Services, kinds: Iterable[str], query: AllResourcesQuery, txn: ReadTxn
) -> list[ResourceDocument]:
    """Return the documents that follow the cursor, in order. There are more than `query.limit` if that many exist."""
    visible = VisibleResources(txn, services.resources, services.caller)
    after_kind, _, after_name = query.after.partition("/")
    found: list[ResourceDocument] = []
    for kind in kinds:
        if kind < after_kind or len(found) > query.limit:
            continue

        after = after_name if kind == after_kind else ""
        if query.project:
            documents = visible.of_project(kind, query.project)
            if query.cluster_rules:
                documents += visible.cluster_rules(kind, query.project)
        elif services.caller.allows(Action.INSPECT):
            stored = resources.list_resources(txn, kind, after, query.limit + 1 - len(found))
            documents = list(map(services.resources.to_document, stored))
        else:
            documents = visible.of_kind(kind)
        found += sorted((document for document in documents if document.qualified_name > after), key=Key.of)
    return found
