"""The operations that delete one tag or a whole image with its children and attachments, and that restore an image."""

from __future__ import annotations

from functools import partial
from typing import Annotated

from msgspec import Meta

from consensus.model.names import Digest, RepositoryName, Tag
from consensus.model.rules import PINS, pinned_until_ms
from consensus.state.apply.history import plan_restore
from consensus.state.commands.base import ResultStatus
from consensus.state.commands.images import MAX_IMAGE_TAGS, DeleteImage, RemovalStep
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.access import Action
from node.errors import Conflict, NotFound, RuleViolated
from node.features.content.catalog.api import require_repository
from node.features.lifecycle.repositories.conditions import undo_notes
from node.features.lifecycle.repositories.tags import SelectedTag, TagSelection, delete_tags
from node.features.lifecycle.retention.api import undo_removals
from node.management.operation import operation
from node.management.reads import read_in_background
from node.management.services import Services
from node.registry.images.queries import parents
from node.registry.purposes import Purpose
from node.registry.rules import Addition
from node.schemas.api import ApiRequest, Repository
from node.schemas.base import Schema
from node.schemas.images import ImageQuery
from node.schemas.replication import DigestText
from node.units import format_count

RESTORE_REASON = "undo of image deletion"


class ImageDeletion(ImageQuery, frozen=True):
    """A request to delete a tag, or the whole image that has a digest."""

    digest: Annotated[DigestText, Meta(description="If given, a tag is deleted only while it has this digest.")] = ""
    dry_run: Annotated[bool, Meta(description="Whether to only report the change.")] = False


class DeletedImage(Schema, frozen=True):
    """The tag or image that was deleted, or would be if it is a dry run.

    Attributes:
        tags: The deleted tags, without those of attachments.
        undo: The command that undoes the deletion.
        kept: Up to 20 children and attachments that stay. A dry run does not determine them.
    """

    dry_run: bool
    repository: str
    reference: str
    tags: tuple[str, ...]
    consequences: tuple[str, ...]
    undo: str
    kept: tuple[str, ...] = ()


class ImageRestoreRequest(ApiRequest, frozen=True):
    """A request to restore a deleted image without giving it a tag."""

    repository: Repository
    digest: DigestText
    dry_run: bool = False


class RestoredImage(Schema, frozen=True):
    """The image that was restored, or would be if it is a dry run. `manifests` counts it with its children."""

    dry_run: bool
    repository: str
    digest: str
    manifests: int


@operation("DELETE", "/images/{repository}/manifests/{reference}", Action.DELETE, NotFound, Conflict)
async def delete_image(services: Services, request: ImageDeletion) -> DeletedImage:
    """Delete a tag, or by its digest an image with its tags, its children and their signatures and SBOMs.

    A child that another index, a tag or a pin needs stays. An image that is pinned, has an immutable tag or is part of
    an index cannot be deleted. The caller needs the permissions pull and delete.
    """
    repository, reference = request.parse()
    if isinstance(reference, Tag):
        return await _delete_tag(services, request)

    services.caller.authorize(Action.PULL, repository.value)
    if not services.config.registry.delete_manifests:
        raise Conflict("images cannot be deleted, because registry.delete_manifests is false")

    async with services.registry.checks.recording_refusal(services.requester(Purpose.DELETION), [repository]):
        command, consequences = await read_in_background(services, partial(_plan, repository, reference))
        kept = () if request.dry_run else await _propose(services, command)

    tags = tuple(tag.value for tag in command.tags)
    undo = _undo_command(command)
    return DeletedImage(request.dry_run, request.repository, request.reference, tags, consequences, undo, kept)


@operation("POST", "/image-restores/{repository}", Action.DELETE, NotFound, Conflict)
async def restore_image(services: Services, request: ImageRestoreRequest) -> RestoredImage:
    """Restore a deleted image with its children, signatures and SBOMs, but without its tags.

    This works within the rollback window. The caller needs the permissions pull, push and delete.
    """
    repository = RepositoryName.parse(request.repository)
    await services.registry.checks.authorize_add(services.requester(Purpose.ROLLBACK), Addition(repository))
    digest = Digest.parse(request.digest)
    manifests = await read_in_background(services, partial(_plan_restore, services, repository, digest))

    if not request.dry_run:
        await undo_removals(services, repository, [RemovalStep(None, digest)], RESTORE_REASON)
        if not await services.read(lambda txn: txn.resolve(repository, digest) is not None):
            raise Conflict(f"{repository}@{digest} was not restored, because it has just expired or is too large")
    return RestoredImage(request.dry_run, request.repository, request.digest, manifests)


def _plan_restore(services: Services, repository: RepositoryName, digest: Digest, txn: ReadTxn) -> int:
    """Return the number of manifests that the state machine would restore, or raise the reason why it would not."""
    name = f"{repository}@{digest}"
    repository_id = require_repository(txn, repository.value)
    if txn.resolve(repository, digest):
        raise Conflict(f"{name} exists, so there is nothing to restore")

    sparse = services.config.registry.sparse_indexes or services.registry.upstreams.is_cached(repository, txn)
    plan = txn.inspect(partial(plan_restore, repository=repository_id, digest=digest, visited=set(), sparse=sparse))
    if plan.missing == digest:
        raise NotFound(f"{name} was not deleted within the rollback window, or has been purged")
    if plan.missing:
        raise Conflict(f"cannot restore {name}: its part {plan.missing} has expired or has been purged")
    return len(plan.restores)


async def _delete_tag(services: Services, request: ImageDeletion) -> DeletedImage:
    tag = request.reference
    selected = SelectedTag(request.repository, tag, request.digest or None)
    deleted = await delete_tags.handler(services, TagSelection((selected,), request.dry_run))
    undo = f"meridian tag restore {request.repository}:{tag}"
    return DeletedImage(request.dry_run, request.repository, tag, (tag,), deleted.consequences, undo)


async def _propose(services: Services, command: DeleteImage) -> tuple[str, ...]:
    """Delete an image, and return the digests of the parts that stay."""
    result = await services.proposer.propose(command)
    if result.violation:
        raise RuleViolated(result.violation)
    if result.status is not ResultStatus.DONE:
        raise Conflict(f"another request has just changed or pinned {command.repository}@{command.digest}. Retry.")
    return tuple(map(str, result.digests))


def _plan(repository: RepositoryName, digest: Digest, txn: ReadTxn) -> tuple[DeleteImage, tuple[str, ...]]:
    """Return the command and its consequences, or raise the reason why the state machine would refuse it."""
    name = f"{repository}@{digest}"
    if txn.resolve(repository, digest) is None:
        raise NotFound(f"image {name} not found")
    if indexes := parents(txn, txn.repository_id(repository), digest, limit=1):
        index = _describe_index(txn, repository, indexes[0])
        raise Conflict(f"cannot delete {name}: it is part of the index {index}. Delete that image instead.")
    if pinned_until_ms(txn.indexed(PINS), repository.value, digest.packed) > clock.cluster_ms():
        raise Conflict(f"{name} is pinned, so it may be in use. Remove its pins (`meridian image pin delete`).")

    tags = sorted(txn.manifest_tags(repository, digest, MAX_IMAGE_TAGS + 1))
    if len(tags) > MAX_IMAGE_TAGS:
        raise Conflict(f"{name} has more than {MAX_IMAGE_TAGS:,} tags. Delete some first (`meridian tag delete`).")

    for tag in tags:
        if violation := txn.check_tag(repository.value, tag, "delete"):
            raise RuleViolated(violation)

    misnamed = sum(1 for tag in tags if txn.check_tag(repository.value, tag, "create", digest))
    consequences = (
        "Clients in every region can no longer pull the image.",
        f"This deletes {format_count(len(tags), 'tag')}: {', '.join(tags)}." if tags else "The image has no tags.",
        "Its platforms, signatures and SBOMs are deleted too, unless an index, a tag or a pin needs them.",
        *undo_notes(txn, misnamed),
    )
    return DeleteImage(repository, digest, tuple(map(Tag, tags))), consequences


def _describe_index(txn: ReadTxn, repository: RepositoryName, index: Digest) -> str:
    tags = txn.manifest_tags(repository, index, limit=1)
    return f"{repository}:{tags[0]}@{index}" if tags else f"{repository}@{index}"


def _undo_command(command: DeleteImage) -> str:
    if not command.tags:
        return f"meridian image restore {command.repository}@{command.digest}"
    names = " ".join(f"{command.repository}:{tag}" for tag in command.tags)
    return f"meridian tag restore {names}"
