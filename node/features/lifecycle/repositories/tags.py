"""The operations that delete several tags and restore them. Each is one `MoveTags` command, so it is atomic."""

from __future__ import annotations

from functools import partial
from typing import Annotated, NamedTuple

from msgspec import Meta

from consensus.model.names import Digest, RepositoryName, Tag
from consensus.model.rules import attachment_subject
from consensus.state.commands.base import ResultStatus
from consensus.state.commands.manifests import MoveTags, TagMove
from consensus.state.read.view import ReadTxn
from node.access import Action
from node.errors import Conflict, InvalidRequest, NotFound, Problem, RuleViolated
from node.features.content.catalog.api import require_repository
from node.features.content.history.rollback import RollbackResult, WantedMoves, move_tags_back
from node.features.lifecycle.repositories import queries
from node.features.lifecycle.repositories.conditions import undo_notes
from node.management.operation import operation
from node.management.reads import read_in_background
from node.management.services import Services
from node.registry.checks import ROLLBACK_ACTIONS, require_access
from node.registry.purposes import Purpose
from node.schemas.api import ApiRequest, Repository
from node.schemas.base import Schema
from node.schemas.replication import DigestText
from node.units import format_count

MAX_TAGS = 1000


class SelectedTag(ApiRequest, frozen=True):
    """A tag. With `digest`, the request fails unless the tag points to that manifest, or did when it was deleted."""

    repository: Repository
    tag: Annotated[str, Meta(max_length=128)]
    digest: DigestText | None = None


class TagSelection(ApiRequest, frozen=True):
    """A request to change some tags, which can be in different repositories."""

    tags: Annotated[tuple[SelectedTag, ...], Meta(min_length=1, max_length=MAX_TAGS)]
    dry_run: bool = False


class DeletedTags(Schema, frozen=True):
    """The tags that were deleted, or would be if it is a dry run, with their digests."""

    dry_run: bool
    tags: tuple[SelectedTag, ...]
    consequences: tuple[str, ...]


class _Name(NamedTuple):
    repository: RepositoryName
    tag: Tag

    def __str__(self) -> str:
        return f"{self.repository}:{self.tag}"


_Expected = dict[_Name, str | None]


@operation("POST", "/tag-deletions", Action.DELETE, NotFound, Conflict, delegated=Action.DELETE)
async def delete_tags(services: Services, request: TagSelection) -> DeletedTags:
    """Delete all of the tags or none of them. The caller needs the permissions pull and delete on each repository."""
    expected = await _authorize(services, request, Purpose.DELETION, Action.DELETE, Action.PULL)
    if not services.config.registry.delete_tags:
        raise Conflict("tags cannot be deleted, because registry.delete_tags is false")

    repositories = {name.repository for name in expected}
    async with services.registry.checks.recording_refusal(services.requester(Purpose.DELETION), repositories):
        moves, consequences = await read_in_background(services, partial(_plan_deletion, expected))
        if not request.dry_run:
            result = await services.proposer.propose(MoveTags(tuple(moves), "tag deletion"))
            if result.violation:
                raise RuleViolated(result.violation)
            if result.status is not ResultStatus.DONE:
                raise Conflict("one of the tags has just changed, so none was deleted. Check them, and retry.")

    deleted = tuple(SelectedTag(move.repository.value, move.tag.value, str(move.current)) for move in moves)
    return DeletedTags(request.dry_run, deleted, tuple(consequences))


@operation("POST", "/tag-restores", Action.DELETE, NotFound, Conflict, delegated=Action.DELETE)
async def restore_tags(services: Services, request: TagSelection) -> RollbackResult:
    """Roll back the deletion of all of the tags or none of them. This never moves a tag that exists again.

    The caller needs the permissions pull, push and delete on each repository.
    """
    expected = await _authorize(services, request, Purpose.ROLLBACK, *ROLLBACK_ACTIONS)
    return await move_tags_back(services, partial(_plan_restore, expected), dry_run=request.dry_run)


async def _authorize(services: Services, request: TagSelection, purpose: Purpose, *actions: Action) -> _Expected:
    expected: _Expected = {}
    async for selected in services.in_slices(request.tags):
        name = _Name(RepositoryName.parse(selected.repository), Tag.parse(selected.tag))
        require_access(services.requester(purpose), selected.repository, *actions)
        if expected.setdefault(name, selected.digest) != selected.digest:
            raise InvalidRequest(Problem(f"{name} is listed with different digests", "tags"))

    return expected


def _plan_deletion(expected: _Expected, txn: ReadTxn) -> tuple[list[TagMove], list[str]]:
    moves = []
    misnamed = 0
    for name, digest in expected.items():
        current = txn.resolve(*name)
        if current is None:
            raise NotFound(f"tag {name} not found, so no tag was deleted")
        if digest not in (None, str(current.digest)):
            raise Conflict(f"tag {name} has moved to another image, so no tag was deleted")
        if violation := txn.check_tag(name.repository.value, name.tag.value, "delete"):
            raise RuleViolated(violation)

        if txn.check_tag(name.repository.value, name.tag.value, "create", current.digest):
            misnamed += 1
        moves.append(TagMove(name.repository, name.tag, current.digest, None))

    consequences = [
        f"Clients in every region can no longer pull {format_count(len(moves), 'tag')}.",
        "The images stay available by their digests, unless a retention policy removes untagged images.",
    ]
    if any(attachment_subject(move.tag.value) for move in moves):
        consequences.append("An image loses a signature or another attachment, so an admission policy may block it.")
    return moves, consequences + undo_notes(txn, misnamed)


def _plan_restore(expected: _Expected, txn: ReadTxn) -> WantedMoves:
    moves = []
    for name, digest in expected.items():
        if txn.resolve(*name):
            raise Conflict(
                f"tag {name} exists, so no tag was restored. Leave it out, or roll it back (`meridian tag rollback`)."
            )

        packed = queries.deleted_target(txn, require_repository(txn, name.repository.value), name.tag.value)
        if packed is None:
            raise NotFound(f"tag {name} was not deleted within the rollback window, so no tag was restored")
        target = Digest.from_bytes(packed)
        if digest not in (None, str(target)):
            raise Conflict(f"tag {name} last pointed to another image, so no tag was restored")
        moves.append(TagMove(name.repository, name.tag, None, target))
    return WantedMoves(moves)
