"""The operations that list repositories, tags and manifests."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial

from msgspec.structs import replace

from consensus.model.globs import ANY_SEGMENT, first_segment
from consensus.model.names import Digest, RepositoryName
from consensus.model.projects import OptionalProject
from consensus.model.tag_order import UNDATED
from consensus.state.read import catalog
from consensus.state.read.repository_names import successor
from consensus.state.read.view import ReadTxn
from node.access import Action, Caller
from node.errors import NotFound
from node.features.content.catalog import queries
from node.management.operation import operation
from node.management.reads import read_in_background
from node.management.services import Services
from node.schemas.api import ApiRequest, Limit, NameCursor, NumberCursor, Page, Repository, Time, page_of
from node.schemas.base import Schema
from node.telemetry.logs import timestamp

MIN_BATCH_SIZE = 200  # For the reads that follow a batch with hidden repositories.


class RepositoryQuery(ApiRequest, frozen=True):
    """A request for a page of repositories, or of those of one project."""

    after: NameCursor = ""
    limit: Limit = 100
    project: OptionalProject = ""


class TagQuery(ApiRequest, frozen=True):
    """A request for a page of a repository's tags."""

    repository: Repository
    after: NameCursor = ""
    limit: Limit = 100


class ManifestQuery(ApiRequest, frozen=True):
    """A request for a page of a repository's manifests.

    Attributes:
        only_images: Whether to leave out the children and attachments that have no tag of their own. A page can then
            be empty although more pages follow.
    """

    repository: Repository
    after: NumberCursor = ""
    limit: Limit = 100
    only_images: bool = False


class RepositorySummary(Schema, frozen=True):
    """A repository.

    Attributes:
        tags: The number of tags.
        manifests: The number of manifests, including untagged ones.
        size_bytes: The total size of its blobs, each counted once, including those that await garbage collection.
        updated: The time of the last change to its tags or manifests.
    """

    name: str
    tags: int
    manifests: int
    size_bytes: int
    created: Time
    updated: Time


class TagSummary(Schema, frozen=True):
    """A tag and the manifest that it points to.

    Attributes:
        size_bytes: The size of the manifest, its blobs and its child manifests with their blobs.
        updated: The time at which the tag was last set. For an imported tag, it is the time that its source gave.
        set_index: The log index at which the tag was last set, which orders the tags that were not imported.
        imported: Whether an import or a mirror has copied the tag from another registry.
        undated: Whether that registry gave no time. `updated` is then the time of the copy.
    """

    name: str
    digest: str
    media_type: str
    size_bytes: int
    updated: Time
    updated_by: str
    set_index: int = 0
    imported: bool = False
    undated: bool = False


class RestorableRepository(Schema, frozen=True):
    """A repository, with the time of its last deletion and the numbers of tags and manifests that it removed."""

    name: str
    deleted: Time
    tags: int
    manifests: int


class ManifestSummary(Schema, frozen=True):
    """A manifest in a repository.

    Attributes:
        subject: The digest of the manifest that this one refers to, or null.
        size_bytes: The size of the manifest, its blobs and its child manifests with their blobs.
        tags: Up to 20 of the tags that point to it. The list is empty for an untagged manifest.
        pushed: The time of its first push to the repository.
    """

    digest: str
    media_type: str
    artifact_type: str | None
    subject: str | None
    size_bytes: int
    tags: tuple[str, ...]
    pushed: Time
    pushed_by: str


@operation("GET", "/repositories", Action.LIST, delegated=Action.LIST)
async def list_repositories(services: Services, query: RepositoryQuery) -> Page[RepositorySummary]:
    """List the repositories that the caller may list, sorted by name."""
    rows = await _listable(services, query, catalog.repositories)
    summaries = [repository_summary(row) for row in rows]
    return page_of(summaries, query.limit, lambda repository: repository.name)


@operation("GET", "/deleted-repositories", Action.LIST, delegated=Action.LIST)
async def list_deleted_repositories(services: Services, query: RepositoryQuery) -> Page[RestorableRepository]:
    """List the repositories that the caller may list and whose deletion can be undone, sorted by name."""
    rows = await _listable(services, query, queries.deleted_repositories)
    deleted = [RestorableRepository(row.name, timestamp(row.time_ms), row.tags, row.manifests) for row in rows]
    return page_of(deleted, query.limit, lambda repository: repository.name)


async def _listable[Row: (catalog.ListedRepository, queries.LastDeletion)](
    services: Services, query: RepositoryQuery, read_batch: Callable[..., list[Row]]
) -> list[Row]:
    """Return the rows of a page that the caller may list, and at least one more if another page follows."""
    rows: list[Row] = []
    after = query.after
    prefix = f"{query.project}/" if query.project else ""
    batch_size = query.limit + 1
    granted = {first_segment(glob) for glob in services.caller.granted_globs(Action.LIST)}
    while (start := _next_granted(granted, after)) is not None:
        batch = await services.read(partial(read_batch, after=start, limit=batch_size, prefix=prefix))
        rows += [row async for row in services.in_slices(batch) if services.caller.allows(Action.LIST, row.name)]
        if len(rows) > query.limit or len(batch) < batch_size:
            break
        after = batch[-1].name
        batch_size = max(query.limit + 1, MIN_BATCH_SIZE)
        await asyncio.sleep(0)
    return rows


def _next_granted(segments: set[str], after: str) -> str | None:
    """Skip the names that start with none of the segments. Return the new `after`, or None if no such name follows."""
    if ANY_SEGMENT in segments:
        return after
    segment = min((segment for segment in segments if after < f"{segment}0"), default=None)  # "0" follows "/".
    if segment is None:
        return None
    before_segment = f"{segment[:-1]}{chr(ord(segment[-1]) - 1)}~"
    return max(after, before_segment)


@operation("GET", "/repositories/{repository}/tags", Action.PULL, NotFound)
async def list_tags(services: Services, query: TagQuery) -> Page[TagSummary]:
    """List the tags of a repository, sorted by name. `list_tag_details` adds verdicts, findings and pulls."""
    rows = await services.read(
        lambda txn: catalog.tags(
            txn, require_present(txn, services.caller, query.repository), query.after, query.limit + 1
        )
    )

    summaries = [tag_summary(row) for row in rows]
    return page_of(summaries, query.limit, lambda tag: tag.name)


@operation("GET", "/repositories/{repository}/manifests", Action.PULL, NotFound)
async def list_manifests(services: Services, query: ManifestQuery) -> Page[ManifestSummary]:
    """List all manifests of a repository, including untagged ones, roughly in the order of their pushes."""

    def read(txn: ReadTxn) -> Page[catalog.ListedManifest]:
        repository = require_present(txn, services.caller, query.repository)
        rows = catalog.manifests(txn, repository, int(query.after or 0), query.limit + 1)
        page = page_of(rows, query.limit, lambda row: str(row.content))
        if not query.only_images:
            return page
        images = tuple(row for row in page.items if queries.is_whole_image(txn, repository, row))
        return replace(page, items=images)

    page = await read_in_background(services, read)
    items = tuple(
        ManifestSummary(
            digest=str(Digest.from_bytes(row.digest)),
            media_type=row.media_type,
            artifact_type=row.artifact_type,
            subject=str(Digest.from_bytes(row.subject)) if row.subject else None,
            size_bytes=row.image_bytes,
            tags=tuple(sorted((row.tags or "").split())),
            pushed=timestamp(row.time_ms),
            pushed_by=row.actor,
        )
        for row in page.items
    )
    return Page(items=items, next=page.next)


def repository_summary(row: catalog.ListedRepository) -> RepositorySummary:
    """Return a repository as the API shows it."""
    return RepositorySummary(
        name=row.name,
        tags=row.tags,
        manifests=row.manifests,
        size_bytes=row.size_bytes,
        created=timestamp(row.created_ms),
        updated=timestamp(row.updated_ms),
    )


def tag_summary(row: catalog.ListedTag) -> TagSummary:
    """Return a tag as the API shows it."""
    return TagSummary(
        name=row.name,
        digest=str(Digest.from_bytes(row.digest)),
        media_type=row.media_type,
        size_bytes=row.image_bytes,
        updated=timestamp(row.source_ms or row.time_ms),
        updated_by=row.actor,
        set_index=row.set_index,
        imported=row.source_ms is not None,
        undated=row.source_ms == UNDATED,
    )


def require_repository(txn: ReadTxn, name: str) -> int:
    """Return the id of a repository.

    Raises:
        InvalidName: the name is malformed.
        NotFound: the repository does not exist.
    """
    repository = txn.repository_id(RepositoryName.parse(name))
    if repository is None:
        raise NotFound(f"repository {name} not found")
    return repository


def require_present(txn: ReadTxn, caller: Caller, name: str) -> int:
    """Call `require_repository`, and also raise NotFound for a repository that has been deleted or renamed."""
    repository = require_repository(txn, name)
    if txn.tags(RepositoryName(name), None, 1) is None:
        raise NotFound(f"repository {name} not found: {_describe_removal(txn, caller, name)}")
    return repository


def _describe_removal(txn: ReadTxn, caller: Caller, name: str) -> str:
    new_name = successor(txn, name)
    if new_name:
        return f"it was renamed to {new_name}." if caller.allows(Action.PULL, new_name) else "it was renamed."

    cause = "deleted or renamed" if new_name is None else "deleted"
    return f"it was {cause}. A deletion can be undone within the rollback window (`meridian repo restore {name}`)."
