"""The operations that delete a repository, list what can be restored in it, and restore it.

A request proposes batches for up to REQUEST_SECONDS. The state has the progress, so any member can continue.
"""

from __future__ import annotations

from functools import partial
from typing import Annotated

from msgspec import Meta

from consensus.db.files import read_meta
from consensus.model.manifest import MAX_INTEGER
from consensus.model.names import Digest, RepositoryName
from consensus.model.rules import PINS_BY_REPOSITORY
from consensus.state.apply.context import ApplyContext
from consensus.state.apply.repositories.deletion import preview_restore_repository
from consensus.state.apply.tags import TagRuleBroken
from consensus.state.commands.base import Command, CommandResult, ResultStatus
from consensus.state.commands.repositories import DeleteRepository, RestoreRepository
from consensus.state.read import events
from consensus.state.read.catalog import read_texts
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.access import Action
from node.errors import Conflict, NotFound, RuleViolated
from node.features.content.catalog.api import TagQuery, require_repository
from node.features.content.history.rollback import require_restorable
from node.features.lifecycle.repositories import queries
from node.features.lifecycle.repositories.conditions import require_removable, undo_notes
from node.management.operation import operation
from node.management.reads import read_in_background
from node.management.services import Services
from node.registry.purposes import Purpose
from node.registry.rules import Addition
from node.schemas.api import ApiRequest, NumberCursor, Page, Repository, Time, page_of
from node.schemas.base import Schema
from node.telemetry.logs import timestamp
from node.units import format_count, format_size

REQUEST_SECONDS = 15.0
MAX_LISTED_DELETIONS = 20
PARTLY_EXPIRED = "the first part of the deletion has left the rollback window, so it cannot be undone"


class RepositoryDeletionRequest(ApiRequest, frozen=True):
    """A request to delete a repository. With `deletion`, it only continues the unfinished deletion with that id."""

    repository: Repository
    dry_run: bool = False
    deletion: Annotated[int, Meta(ge=1, le=MAX_INTEGER)] | None = None


class RepositoryRestoreRequest(ApiRequest, frozen=True):
    """A request to undo a deletion, which is given by its id. The default is the repository's newest one."""

    repository: Repository
    deletion: Annotated[int, Meta(ge=1, le=MAX_INTEGER)] | None = None
    dry_run: bool = False


class RestorableQuery(TagQuery, frozen=True):
    """A request for what can be restored. `after` continues the list of tags, and `images_after` that of images."""

    images_after: NumberCursor = ""


class DeletedRepository(Schema, frozen=True):
    """The numbers of tags and manifests that were deleted, or would be if it is a dry run.

    Attributes:
        deletion: The id with which to undo the deletion, or null for a dry run.
        has_more: Whether the repository was too large for one request. Repeat it with `deletion` to continue.
    """

    dry_run: bool
    repository: str
    tags: int
    manifests: int
    consequences: tuple[str, ...]
    deletion: int | None = None
    has_more: bool = False


class RestoredRepository(Schema, frozen=True):
    """The deletion that was undone, or would be if it is a dry run, with its numbers of tags and manifests.

    Attributes:
        skipped_tags: The number of tags that this request left out, because they were set again or lack their image.
        skipped_manifests: The number of manifests that this request left out, because they have expired or were purged.
        has_more: Whether the deletion was too large for one request. Repeat the request with `deletion` to continue.
        is_partly_expired: Whether the deletion's first events have been trimmed. Their tags and manifests stay deleted,
            and are not counted as skipped.
    """

    dry_run: bool
    repository: str
    deletion: int
    tags: int
    manifests: int
    skipped_tags: int
    skipped_manifests: int
    has_more: bool
    is_partly_expired: bool


class RestorableDeletion(Schema, frozen=True):
    """A deletion of the whole repository, with the numbers of tags and manifests that it removed."""

    id: int
    deleted: Time
    tags: int
    manifests: int


class RestorableTag(Schema, frozen=True):
    """A deleted tag and its last target."""

    name: str
    digest: str
    deleted: Time


class RestorableImage(Schema, frozen=True):
    """A deleted image that no deleted tag points to."""

    digest: str
    deleted: Time


class RestorableContent(Schema, frozen=True):
    """The content that can be restored in a repository.

    Attributes:
        deletions: The 20 newest deletions of the whole repository.
        tags: A page of the deleted tags, sorted by name.
        images: A page of the deleted untagged images, newest first, without their platforms and attachments.
    """

    deletions: tuple[RestorableDeletion, ...]
    tags: Page[RestorableTag]
    images: Page[RestorableImage] = Page(items=(), next=None)


@operation("POST", "/repository-deletions/{repository}", Action.DELETE, NotFound, Conflict)
async def delete_repository(services: Services, request: RepositoryDeletionRequest) -> DeletedRepository:
    """Delete the tags, the manifests and the description of a repository. An immutable tag or a pin prevents this.

    The caller needs the permissions pull and delete. Images that are pushed during the deletion are deleted too.
    """
    name = request.repository
    services.caller.authorize(Action.PULL, name)
    require_removable(services.config, name)
    counts, consequences = await read_in_background(services, partial(_plan_deletion, name, request.deletion))
    if request.dry_run:
        return DeletedRepository(request.dry_run, name, counts.tags, counts.manifests, consequences)

    progress = f"The deletion of {name} has stopped. Repeat it, or undo it (`meridian repo restore`)."
    results = await _propose_batches(services, DeleteRepository(RepositoryName(name), counts.id), progress)
    done = await services.read(partial(_find_deletion, name, None))
    has_more = not results[-1].created
    return DeletedRepository(request.dry_run, name, done.tags, done.manifests, consequences, done.id, has_more)


@operation("GET", "/repository-deletions/{repository}", Action.PULL, NotFound, Conflict)
async def list_deletions(services: Services, query: RestorableQuery) -> RestorableContent:
    """List the deletions of a repository, its tags and its untagged images that are within the rollback window."""

    def read(txn: ReadTxn) -> RestorableContent:
        repository = require_repository(txn, query.repository)
        deletions = tuple(
            RestorableDeletion(row.id, timestamp(row.time_ms), row.tags, row.manifests)
            for row in queries.deletions(txn, repository, MAX_INTEGER, MAX_LISTED_DELETIONS)
        )
        tags = [
            RestorableTag(name, str(Digest.from_bytes(packed)), timestamp(time_ms))
            for name, packed, time_ms in queries.deleted_tags(txn, repository, query.after, query.limit + 1)
        ]
        tag_page = page_of(tags, query.limit, lambda tag: tag.name)
        return RestorableContent(deletions, tag_page, _deleted_images(txn, repository, query))

    return await read_in_background(services, read)


def _deleted_images(txn: ReadTxn, repository: int, query: RestorableQuery) -> Page[RestorableImage]:
    rows = queries.deleted_untagged_images(txn, repository)
    start = int(query.images_after or 0)
    end = start + query.limit
    images = [RestorableImage(str(Digest.from_bytes(packed)), timestamp(ms)) for packed, ms in rows[start:end]]
    return Page(items=tuple(images), next=str(end) if end < len(rows) else None)


@operation("POST", "/repository-restores/{repository}", Action.DELETE, NotFound, Conflict)
async def restore_repository(services: Services, request: RepositoryRestoreRequest) -> RestoredRepository:
    """Undo the deletion of a repository within the rollback window. Tags that were set since then stay.

    The caller needs the permissions pull, push and delete. Tag rules apply. Only an administrator may exceed twice a
    quota.
    """
    repository = RepositoryName(request.repository)
    await services.registry.checks.authorize_add(services.requester(Purpose.ROLLBACK), Addition(repository))
    deletion = await services.read(partial(_find_deletion, request.repository, request.deletion))
    tagged = await read_in_background(services, partial(queries.targets_deleted_by, deletion=deletion.id))
    await require_restorable(services, repository, tagged)

    sparse = services.config.registry.sparse_indexes or services.registry.upstreams.is_cached(repository)
    command = RestoreRepository(repository, deletion.id, sparse)
    if request.dry_run:
        results = await read_in_background(services, partial(_preview_restore, command))
    else:
        progress = f"The restore of {repository} has stopped. Repeat it to continue."
        results = await _propose_batches(services, command, progress)

    oldest_event = await services.read(events.anchor)
    return RestoredRepository(
        dry_run=request.dry_run,
        repository=request.repository,
        deletion=deletion.id,
        tags=deletion.tags,
        manifests=deletion.manifests,
        skipped_tags=sum(len(result.tags) for result in results),
        skipped_manifests=sum(len(result.digests) for result in results),
        has_more=bool(results) and not results[-1].created,
        is_partly_expired=deletion.id < oldest_event.cursor,
    )


def _preview_restore(command: RestoreRepository, txn: ReadTxn) -> list[CommandResult]:
    context = txn.inspect(lambda connection: ApplyContext(connection, read_meta(connection)))
    try:
        return preview_restore_repository(context, command)
    except TagRuleBroken as error:
        refusal = RuleViolated(error.violation)
        raise Conflict(f"{refusal} The restore of {command.repository} would stop at this tag.") from refusal


async def _propose_batches(services: Services, command: Command, progress: str) -> list[CommandResult]:
    """Propose a command until it has finished or the time is up. `progress` is added to the reason of a Conflict."""
    deadline = clock.monotonic() + REQUEST_SECONDS
    results = []
    while True:
        result = await services.proposer.propose(command)
        if result.violation:
            refusal = RuleViolated(result.violation)
            raise Conflict(f"{refusal} {progress}") from refusal
        if result.status is not ResultStatus.DONE:
            raise Conflict(f"another request has pinned, renamed, deleted or restored the repository. {progress}")

        results.append(result)
        if result.created or clock.monotonic() > deadline:
            return results


def _plan_deletion(name: str, continued: int | None, txn: ReadTxn) -> tuple[queries.RepositoryCounts, tuple[str, ...]]:
    """Check the whole repository, so that a rule does not stop the deletion halfway. Return its consequences."""
    counts = queries.counts(txn, name)
    if continued:  # The first request has checked the tags, and apply checks each batch.
        newest = queries.deletions(txn, counts.id, MAX_INTEGER, limit=1)
        if not any(row.id == continued and row.is_open for row in newest):
            raise Conflict(f"cannot continue deletion {continued}: {name} has been deleted, restored or renamed since")
        return counts, ()

    texts = txn.inspect(partial(read_texts, repository=counts.id))
    if not counts.manifests and not any(texts):
        raise NotFound(f"repository {name} not found")

    for pin in txn.indexed(PINS_BY_REPOSITORY).group(name).values():
        if pin.expires_ms > clock.cluster_ms():
            raise Conflict(
                f"{name}@{pin.digest} is pinned, so it may be in use. Remove the repository's pins first "
                "(`meridian image pin delete`)."
            )

    misnamed = 0
    if txn.rules().of(name):
        for tag, packed in queries.all_tags(txn, counts.id):
            if violation := txn.check_tag(name, tag, "delete"):
                raise RuleViolated(violation)
            if txn.check_tag(name, tag, "create", Digest.from_bytes(packed)):
                misnamed += 1

    content = f"{format_count(counts.tags, 'tag')} and {format_count(counts.manifests, 'manifest')}"
    return counts, (
        f"Clients in every region can no longer pull the {content} of {name}.",
        "Untagged images, signatures, the description and the README are deleted too.",
        *undo_notes(txn, misnamed),
        f"After the window, garbage collection frees up to {format_size(counts.size_bytes)}.",
    )


def _find_deletion(name: str, deletion: int | None, txn: ReadTxn) -> queries.DeletionRow:
    found = queries.deletions(txn, require_repository(txn, name), deletion or MAX_INTEGER, limit=1)
    if not found or deletion not in (None, found[0].id):
        subject = f"deletion {deletion}" if deletion else "deletion"
        raise NotFound(
            f"{name} has no {subject} to undo. It may have been undone, or have left the rollback window. Tags and "
            "images that were deleted one by one are restored one by one."
        )
    return found[0]
