"""The operations that block an image and unblock it.

A block is an entry of an AdmissionPolicy. One `BlockImage` command writes it and moves the image's tags. It restates
the policy's version and the target of each tag, so it undoes no concurrent change, and is planned again after one.
"""

from __future__ import annotations

import asyncio
from functools import partial
from itertools import islice
from typing import Annotated, NamedTuple

from msgspec import Meta
from msgspec.structs import replace

from consensus.errors import InvalidCommand
from consensus.model.names import Digest, RepositoryName, Tag, parse_reference
from consensus.model.projects import NO_PROJECT, PROJECT_KIND
from consensus.state.commands.base import ResultReason, ResultStatus
from consensus.state.commands.manifests import BlockImage, MoveTags, TagMove
from consensus.state.commands.resources import WriteResources
from consensus.state.read.resources import Section, section_mod_index
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.access import Action, Forbidden
from node.errors import Conflict, InvalidRequest, NotFound, Problem, TooLarge
from node.features.content.catalog.digests import DigestSearch, visible_manifests
from node.features.content.history.changes import BLOCK_DETAIL
from node.features.content.history.rollback import find_lost_blob
from node.features.identity.pulls.consumers import ImageConsumers, collect_consumers
from node.features.security.admission.blocks import policies, tags
from node.features.security.admission.blocks.lookup import block_of, platforms_of
from node.features.security.admission.blocks.tags import MAX_TAGS, BlockedTag
from node.features.security.admission.kinds import BlockReason, ImageBlock, admission_policies
from node.features.security.admission.queries import repositories_with_deleted
from node.features.security.admission.verdict import Criteria, decide
from node.features.security.scanning.settings import ScanSettings
from node.management.operation import operation
from node.management.reads import read_in_background
from node.management.services import Services
from node.registry.mirrored import mirrors_of
from node.registry.purposes import Purpose
from node.registry.rules import Addition
from node.schemas.api import ApiRequest, Repository
from node.schemas.base import Schema

MAX_ATTEMPTS = 10
MAX_ROLLBACK_CONFLICTS = 3  # After these the tags stay, because a writer who keeps moving one must not delay the block.
PLAN_SECONDS = 3.0
MAX_LISTED = 100  # Repositories.

_KEEPS_CHANGING = "other clients keep changing the blocks, so nothing was changed; retry"


class BlockSelector(ApiRequest, frozen=True):
    """A request about the blocks of an image.

    Attributes:
        reference: A digest, or a tag of `repository`. A tag that a block has rolled back stands for the blocked image.
        repository: The only repository to cover. Without it, an administrator covers all repositories, and a
            maintainer covers all of each project that has the image.
    """

    reference: Annotated[str, Meta(max_length=255)]
    repository: Repository | None = None


class BlockRequest(BlockSelector, frozen=True, kw_only=True):
    """A request to block an image. With `roll_back`, each of its tags moves to its last admitted image."""

    reason: BlockReason
    roll_back: bool = False
    dry_run: bool = False


class UnblockRequest(BlockSelector, frozen=True):
    """A request to lift the blocks of an image."""

    dry_run: bool = False


class BlockResult(Schema, frozen=True):
    """The block that was made, or would be if it is a dry run.

    Attributes:
        repository: The only repository that it covers, or null.
        repositories: Up to 100 covered repositories that have the image now.
        left_out: Up to 100 repositories that have the image and that the caller may pull, but that it does not cover.
        tags: The tags that it stops. With `roll_back`, those with a target are moved.
        has_more_tags: Whether there are too many tags for one request. Repeat it to roll back further ones.
        is_cluster_wide: Whether it covers every repository, also those that the caller cannot see.
        consumers: The clients that have pulled the image from `repositories`. Only a dry run lists them.
        mirrors: The mirrors of the covered repositories. A block does not reach their targets.
    """

    dry_run: bool
    digest: str
    repository: str | None
    repositories: tuple[str, ...]
    left_out: tuple[str, ...]
    roll_back: bool
    tags: tuple[BlockedTag, ...]
    has_more_tags: bool
    is_cluster_wide: bool = False
    consumers: ImageConsumers | None = None
    mirrors: tuple[str, ...] = ()


class RolledBackTag(Schema, frozen=True):
    """A tag that a block has moved away from `digest`, and that nobody has changed since."""

    repository: str
    tag: str
    digest: str


class RemainingBlock(Schema, frozen=True):
    """A policy that still blocks the image in a repository."""

    repository: str
    policy: str
    reason: str


class LiftedBlock(Schema, frozen=True):
    """A block that an unblock ends. `repository` is null if it covers all repositories of its policy."""

    policy: str
    repository: str | None
    reason: str


class UnblockResult(Schema, frozen=True):
    """The result of an unblock. It moves no tags. `policies` has those that lost a block, and can be empty.

    A dry run has only `policies` and `lifted`.
    """

    digest: str
    policies: tuple[str, ...]
    remaining: tuple[RemainingBlock, ...]
    rolled_back: tuple[RolledBackTag, ...]
    lifted: tuple[LiftedBlock, ...] = ()


class _Plan(NamedTuple):
    write: WriteResources
    result: BlockResult


@operation("POST", "/image-blocks", Action.MANAGE, NotFound, Conflict, TooLarge, delegated=Action.GRANT)
async def block_image(services: Services, request: BlockRequest) -> BlockResult:
    """Refuse all pulls of an image and of its indexes, and optionally roll its tags back, as one atomic change.

    Maintainers can do this in their projects. The header `Meridian-Unconfirmed` names each member that may still serve
    the image.
    """
    rollback_conflicts = 0
    for _ in range(MAX_ATTEMPTS):
        write, result = await read_in_background(services, partial(_plan_block, services, request))
        if request.roll_back:
            result = replace(result, tags=await _without_lost_targets(services, result.tags))
        if request.dry_run:
            consumers = await collect_consumers(services, result.repositories, Digest.parse(result.digest))
            return replace(result, consumers=consumers)

        request = replace(request, reference=result.digest)  # Its tag may point to another image by the next attempt.
        if rollback_conflicts >= MAX_ROLLBACK_CONFLICTS:
            problem = "other clients keep changing the tags; repeat the command"
            result = replace(result, tags=tuple(replace(tag, target=None, problem=problem) for tag in result.tags))

        command = BlockImage(write, await _authorized_rollback(services, result))
        try:
            outcome = await services.proposer.propose(command)
        except InvalidCommand as error:
            raise TooLarge("the block is too large for one change; block one repository at a time") from error
        if outcome.status is ResultStatus.DONE:
            return result
        if outcome.reason is not ResultReason.RESOURCE_CHANGED:
            rollback_conflicts += 1
    raise Conflict(_KEEPS_CHANGING)


@operation("POST", "/image-unblocks", Action.MANAGE, NotFound, Conflict, delegated=Action.GRANT)
async def unblock_image(services: Services, request: UnblockRequest) -> UnblockResult:
    """Lift the blocks of an image, even if it has been deleted. A maintainer cannot lift an administrator's."""
    for _ in range(MAX_ATTEMPTS):
        digest, changes = await read_in_background(services, partial(_plan_unblock, services, request))
        names = tuple(change.name for change in changes)
        lifted = tuple(
            LiftedBlock(change.name, old.repository, old.reason) for change in changes for old in change.lifted
        )
        if request.dry_run:
            return UnblockResult(str(digest), names, remaining=(), rolled_back=(), lifted=lifted)

        command = WriteResources(tuple(change.write() for change in changes))
        if not changes or (await services.proposer.propose(command)).status is ResultStatus.DONE:
            result = await read_in_background(services, partial(_describe_unblock, services, request, digest, names))
            return replace(result, lifted=lifted)
    raise Conflict(_KEEPS_CHANGING)


def _plan_block(services: Services, request: BlockRequest, txn: ReadTxn) -> _Plan:
    if txn.cluster_version < BlockImage.since:
        raise Conflict(
            f"blocks need cluster version {BlockImage.since}; until the upgrade has finished, list the digest in "
            "blocked_digests of an AdmissionPolicy"
        )

    digest = _resolve(services, txn, request)
    holders = _repositories_with(services, txn, digest)
    first, *_ = _covered_repositories(services, txn, request, digest, holders)
    platforms = platforms_of(txn, RepositoryName(first), digest)
    block = ImageBlock(digest=str(digest), reason=request.reason, repository=request.repository, platforms=platforms)

    holders = sorted({name for text in block.digests for name in _repositories_with(services, txn, Digest.parse(text))})
    covered = _covered_repositories(services, txn, request, digest, holders)
    projects = sorted({policies.project_for(services.caller, name) for name in covered})
    changes = {project: policies.with_block(txn, project, block) for project in projects}

    # A policy must not outlive its project.
    sections = [Section(PROJECT_KIND, project) for project in projects if project]
    unchanged = {section.label: section_mod_index(txn, section) for section in sections}
    write = WriteResources(tuple(change.write() for change in changes.values()), unchanged)

    blocked_tags, has_more_tags = _blocked_tags(services, txn, block, covered, changes)
    result = BlockResult(
        dry_run=request.dry_run,
        digest=str(digest),
        repository=request.repository,
        repositories=tuple(covered[:MAX_LISTED]),
        left_out=tuple(sorted({*holders} - {*covered})[:MAX_LISTED]),
        roll_back=request.roll_back,
        tags=tuple(blocked_tags),
        has_more_tags=has_more_tags,
        is_cluster_wide=request.repository is None and projects == [NO_PROJECT],
        mirrors=tuple(sorted({mirror for name in covered for mirror in mirrors_of(txn, name)})),
    )
    return _Plan(write, result)


def _resolve(services: Services, txn: ReadTxn, request: BlockSelector) -> Digest:
    """Authorize the repository that a request names, and return the digest of the image."""
    reference = parse_reference(request.reference)
    if request.repository:
        services.caller.authorize(Action.PULL, request.repository)
        _authorize(services, txn, request.repository)
    if isinstance(reference, Digest):
        return reference
    if not request.repository:
        raise InvalidRequest(Problem("a tag needs a repository", "repository"))

    repository = RepositoryName.parse(request.repository)
    current = txn.resolve(repository, reference)
    if current is None:
        raise NotFound(f"tag {repository}:{reference} not found")

    # Otherwise a repeated request would block the good image to which the first one has moved the tag.
    former = tags.moved_by_block(txn, repository.value, reference.value)
    earlier = block_of(txn, repository, former) if former else None
    if earlier is None or block_of(txn, repository, current.digest):
        return current.digest
    if isinstance(request, BlockRequest) and request.reason != earlier.reason:
        raise Conflict(
            f"{repository}:{reference} was rolled back from the blocked image {earlier.digest} to {current.digest}; "
            "name the one that you mean by its digest"
        )
    return Digest.parse(earlier.digest)


def _authorize(services: Services, txn: ReadTxn, repository: str) -> None:
    if reason := policies.why_not_block(txn, services.caller, repository):
        raise Forbidden(f"access denied: {services.caller.name} may not block images in {repository}: {reason}")


def _repositories_with(services: Services, txn: ReadTxn, digest: Digest) -> list[str]:
    """Return the repositories that the caller may pull, and that have the image or can restore it."""
    live = [repository.name for _, repository in visible_manifests(services.caller, DigestSearch(str(digest)), txn)]
    deleted = filter(services.caller.repository_filter(Action.PULL), repositories_with_deleted(txn, digest))
    return [*live, *sorted(deleted)]


def _covered_repositories(
    services: Services, txn: ReadTxn, request: BlockRequest, digest: Digest, holders: list[str]
) -> list[str]:
    named = [name for name in holders if request.repository in (None, name)]
    if not named:
        raise NotFound(f"the image {digest} is not in {request.repository or 'any repository that you may pull'}")

    covered = [name for name in named if not policies.why_not_block(txn, services.caller, name)]
    if not covered:
        _authorize(services, txn, named[0])
    return covered


def _blocked_tags(
    services: Services, txn: ReadTxn, block: ImageBlock, covered: list[str], changes: dict[str, policies.PolicyChange]
) -> tuple[list[BlockedTag], bool]:
    """Return the tags with their targets, and whether the search was cut short."""
    deadline = clock.monotonic() + PLAN_SECONDS
    new_policies = {project: change.policy for project, change in changes.items()}
    found: list[BlockedTag] = []
    for name in covered:
        project = policies.project_for(services.caller, name)
        policy = new_policies[project]
        assert policy, "it has the new block"
        planner = tags.RollbackPlanner(services, txn, RepositoryName(name), {changes[project].name: policy})
        for tag in planner.blocked_tags(block):
            if len(found) == MAX_TAGS or (found and clock.monotonic() > deadline):
                return found, True
            found.append(tag)
    return found, False


async def _without_lost_targets(services: Services, blocked: tuple[BlockedTag, ...]) -> tuple[BlockedTag, ...]:
    """Leave a tag where it is if no reachable store has a blob of its target. The block still takes effect."""
    targets = list({(tag.repository, tag.target) for tag in blocked if tag.target})
    searches = [find_lost_blob(services, RepositoryName(name), [Digest.parse(target)]) for name, target in targets]
    lost_blobs = dict(zip(targets, await asyncio.gather(*searches), strict=True))

    def checked(tag: BlockedTag) -> BlockedTag:
        lost = lost_blobs.get((tag.repository, tag.target or ""))
        return (
            replace(tag, target=None, problem=f"no reachable store has the blob {lost} of its target") if lost else tag
        )

    return tuple(map(checked, blocked))


async def _authorized_rollback(services: Services, result: BlockResult) -> MoveTags:
    moves = tuple(
        TagMove(RepositoryName(tag.repository), Tag(tag.tag), Digest.parse(tag.current), Digest.parse(tag.target))
        for tag in result.tags
        if result.roll_back and tag.target
    )
    if repositories := {move.repository for move in moves}:
        await services.registry.checks.authorize_add(services.requester(Purpose.ROLLBACK), *map(Addition, repositories))
    return MoveTags(moves, BLOCK_DETAIL, services.config.registry.sparse_indexes)


def _plan_unblock(
    services: Services, request: BlockSelector, txn: ReadTxn
) -> tuple[Digest, list[policies.PolicyChange]]:
    digest = _resolve(services, txn, request)
    changes = policies.without_blocks(txn, services.caller, str(digest), request.repository)
    if not (changes or _repositories_with(services, txn, digest)):
        raise NotFound(f"you have no block of {digest}, and no repository that you may pull has that image")
    return digest, changes


def _describe_unblock(
    services: Services, request: BlockSelector, digest: Digest, changed: tuple[str, ...], txn: ReadTxn
) -> UnblockResult:
    holders = [name for name in _repositories_with(services, txn, digest) if request.repository in (None, name)]
    settings = ScanSettings(txn)
    remaining = []
    rolled_back: list[RolledBackTag] = []
    for name in holders[:MAX_LISTED]:
        repository = RepositoryName(name)
        criteria = Criteria(admission_policies(txn).of(name), settings, clock.cluster_ms())
        violations = decide(criteria, repository, digest, txn).enforced if txn.resolve(repository, digest) else ()
        blocks = [violation for violation in violations if violation.rule == "blocked_digests"]
        remaining += [RemainingBlock(name, block.policy, block.reason) for block in blocks]

        for tag, former in islice(tags.rolled_back_tags(txn, repository, digest), MAX_TAGS - len(rolled_back)):
            rolled_back.append(RolledBackTag(name, tag, str(former)))
    return UnblockResult(str(digest), changed, tuple(remaining), tuple(rolled_back))
