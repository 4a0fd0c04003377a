"""The operation that promotes images. One `PromoteImages` command makes all of the changes, or none of them."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Annotated, NamedTuple

from msgspec import Meta
from msgspec.structs import replace

from consensus.errors import InvalidName
from consensus.model.names import Digest, RepositoryName, Tag
from consensus.proposer import current_actor
from consensus.state.commands.base import ResultReason, ResultStatus
from consensus.state.commands.images import Promotion
from consensus.state.read.view import ReadTxn
from node import errors
from node.access import Action
from node.cluster.copy_records import record_copies
from node.errors import Conflict, InvalidRequest, NotDurable, NotFound, Problem
from node.features.lifecycle.promotion.plan import (
    PromotedImage,
    PromotionPreview,
    preview_promotion,
    refusal_error,
    refused_attachments,
)
from node.management.operation import operation
from node.management.services import Services
from node.registry.checks import ContentDestination, record_read, require_access
from node.registry.manifest_push import PushCopies
from node.registry.overwrites import is_signature_tag
from node.registry.policy import push_wait
from node.registry.purposes import Purpose
from node.registry.rules import Addition
from node.schemas.api import ApiRequest
from node.schemas.base import Schema

MAX_IMAGES = 100
CONCURRENT_VERDICTS = 32
MAX_ATTEMPTS = 8  # For attachments, scan results or policies that keep changing.
COPY_WAIT_SECONDS = 45.0  # For all targets together. A durability rule can have a shorter deadline.


class ImagePair(ApiRequest, frozen=True):
    """An image and its destination.

    Attributes:
        source: `REPOSITORY:TAG`, `REPOSITORY@DIGEST`, or `REPOSITORY:TAG@DIGEST` to check where the tag points.
        target: `REPOSITORY:TAG`, or `REPOSITORY` to keep the source's tag, if it has one.
    """

    source: Annotated[str, Meta(max_length=600, examples=["staging/app:v1"])]
    target: Annotated[str, Meta(max_length=400, examples=["prod/app"])]


class PromotionRequest(ApiRequest, frozen=True):
    """A request to promote images. Repeat a source to give it several tags."""

    images: Annotated[tuple[ImagePair, ...], Meta(min_length=1, max_length=MAX_IMAGES)]
    dry_run: bool = False


class PromotionResult(Schema, frozen=True):
    """The images that were promoted, or would be if it is a dry run."""

    dry_run: bool
    images: tuple[PromotedImage, ...]


class _Pair(NamedTuple):
    source: RepositoryName
    reference: Tag | Digest
    expected: Digest | None
    target: RepositoryName
    tag: Tag | None


@operation("POST", "/promotions", Action.PUSH, NotFound, Conflict, NotDurable, delegated=Action.PUSH)
async def promote_images(services: Services, request: PromotionRequest) -> PromotionResult:
    """Copy or retag images, with their children and attachments, as one atomic change that uploads nothing.

    The caller needs the permission pull on each source and push on each target. Each image must meet the admission
    policies of both, and counts as a pull in the audit records of its source.
    """
    pairs = [_parse(pair, f"images[{number}]") for number, pair in enumerate(request.images)]
    requester = services.requester(Purpose.PROMOTION)
    for pair in pairs:
        require_access(requester, pair.source.value, Action.PULL)
        require_access(requester, pair.target.value, Action.PUSH)
    _check_distinct(request, pairs)
    for pair in pairs:
        await services.registry.upstreams.store_whole(pair.source, pair.reference)

    for _ in range(MAX_ATTEMPTS):
        images = await services.read(partial(_resolve, pairs))
        for image in images:
            if any(map(is_signature_tag, image.tags)):  # The promotion could replace the signatures of another image.
                require_access(requester, image.target.value, Action.DELETE)

        make_preview = partial(preview_promotion, images, sparse=services.config.registry.sparse_indexes)
        preview = await services.read_local(make_preview)
        withheld = await _blocked_attachments(services, preview)
        if withheld:
            preview = await services.read_local(partial(make_preview, withheld=withheld))
            if await _blocked_attachments(services, preview):  # One was attached after the first preview.
                continue
        promoted = await _authorize(services, preview)
        await _require_reachable(services, preview)
        if request.dry_run:
            return PromotionResult(dry_run=True, images=promoted)

        locations = []
        if await services.read(partial(_must_wait, preview)):
            locations = await _wait_for_copies(services, preview)
            if await _blocked_attachments(services, preview):  # A verdict may have changed during the wait.
                continue
            promoted = _with_warnings(await _authorize(services, preview), preview, locations)
        if await _commit(services, preview, locations):
            return PromotionResult(dry_run=False, images=promoted)
    raise Conflict("an image, its scan or a policy keeps changing, so nothing was promoted. Retry later.")


async def _blocked_attachments(services: Services, preview: PromotionPreview) -> dict[tuple[int, Digest], str]:
    """Return the attachments that the source or the target blocks, with the reasons. Any image can be attached.

    Raises:
        ImageRefused: an attachment is still being checked.
    """
    requester = services.requester(Purpose.PROMOTION)
    checks = services.registry.checks
    blocked = {}

    async def check(position: int, attachment: Digest) -> None:
        image = preview.command.images[position]
        try:
            await checks.authorize_read(requester, image.source, manifest=attachment, dry_run=True)
            await checks.authorize_add(requester, Addition(image.target, copies=[(image.source, attachment)]))
        except errors.ImageRefused as error:
            if error.is_pending:
                raise
            blocked[position, attachment] = error.reason

    if preview.attachments:
        await services.read(lambda txn: txn.observe(txn.applied))  # The local state must have the latest verdicts.
    for start in range(0, len(preview.attachments), CONCURRENT_VERDICTS):
        batch = preview.attachments[start : start + CONCURRENT_VERDICTS]
        refused = await services.read_local(partial(refused_attachments, preview.command.images, batch))
        await asyncio.gather(*(check(position, attachment) for position, attachment in refused))
    return blocked


async def _authorize(services: Services, preview: PromotionPreview) -> tuple[PromotedImage, ...]:
    """Authorize reading the sources and adding to the targets. Return the images with the targets' warnings."""
    requester = services.requester(Purpose.PROMOTION)
    checks = services.registry.checks

    async def authorize_source(image: Promotion) -> None:
        target = ContentDestination(repository=image.target)
        try:
            await checks.authorize_read(
                requester, image.source, manifest=image.digest, destination=target, dry_run=True
            )
        except errors.TargetLessRestricted as error:
            raise Conflict(f"cannot promote from {image.source} to {image.target}: {error}") from error

    await asyncio.gather(*map(authorize_source, preview.command.images))

    # The targets are checked in a thread, because there can be thousands of layers.
    in_thread = dataclasses.replace(checks, read_local=services.read_local, confirm=None)
    grant = await in_thread.authorize_add(requester, *preview.additions)

    promoted = []
    for image, described in zip(preview.command.images, preview.images, strict=True):
        warning = grant.warnings.get((image.target, image.digest))
        promoted.append(replace(described, warnings=(*described.warnings, warning)) if warning else described)
    return tuple(promoted)


def _parse(pair: ImagePair, field: str) -> _Pair:
    name, has_digest, digest = pair.source.partition("@")
    source_name, has_tag, tag = name.partition(":")
    with _naming_field(f"{field}.source"):
        source = RepositoryName.parse(source_name)
        expected = Digest.parse(digest) if has_digest else None
        source_tag = Tag.parse(tag) if has_tag else None
    reference = source_tag or expected
    if not reference:
        raise InvalidRequest(Problem(f"the source {pair.source!r} needs a tag or a digest", f"{field}.source"))

    target, has_new_tag, new_tag = pair.target.partition(":")
    with _naming_field(f"{field}.target"):
        target_tag = Tag.parse(new_tag) if has_new_tag else source_tag
        return _Pair(source, reference, expected, RepositoryName.parse(target), target_tag)


@contextmanager
def _naming_field(field: str) -> Iterator[None]:
    try:
        yield
    except InvalidName as error:
        raise InvalidRequest(Problem(str(error), field)) from error


def _check_distinct(request: PromotionRequest, pairs: list[_Pair]) -> None:
    first_to_set: dict[tuple[RepositoryName, Tag], int] = {}
    for number, pair in enumerate(pairs):
        if not pair.tag:
            continue
        other = first_to_set.setdefault((pair.target, pair.tag), number)
        if other != number:
            sources = f"{request.images[other].source} and {request.images[number].source}"
            message = f"{sources} would both set {pair.target}:{pair.tag}. Give them different targets."
            raise InvalidRequest(Problem(message, f"images[{number}].target"))


def _resolve(pairs: list[_Pair], txn: ReadTxn) -> tuple[Promotion, ...]:
    txn.observe(txn.applied)  # The preview that follows relies on the whole local state being up to date.
    tags_by_image: dict[tuple[RepositoryName, Digest, RepositoryName], list[Tag]] = {}
    for pair in pairs:
        view = txn.resolve(pair.source, pair.reference)
        if view is None:
            raise NotFound(str(errors.ManifestUnknown(pair.source, pair.reference)))
        if pair.expected not in (None, view.digest):
            raise Conflict(
                f"{pair.source}:{pair.reference} points to {view.digest} and not to {pair.expected}, so nothing was "
                "promoted. Check which image you want."
            )

        tags = tags_by_image.setdefault((pair.source, view.digest, pair.target), [])
        if pair.tag:
            tags.append(pair.tag)
    return tuple(
        Promotion(source, digest, target, tuple(tags)) for (source, digest, target), tags in tags_by_image.items()
    )


async def _require_reachable(services: Services, preview: PromotionPreview) -> None:
    blobs = {blob for addition in preview.additions for blob in addition.blobs}
    if unreachable := await services.registry.find_unreachable(blobs):
        raise Conflict(
            f"nothing was promoted, because no reachable store has the blob {min(map(str, unreachable))}. Retry when "
            "the member that stores it is back, or push the image again."
        )


def _must_wait(preview: PromotionPreview, txn: ReadTxn) -> bool:
    return any(push_wait(txn, addition.repository) for addition in preview.additions)


def _with_warnings(
    promoted: tuple[PromotedImage, ...], preview: PromotionPreview, locations: list[PushCopies]
) -> tuple[PromotedImage, ...]:
    """Add the reason why blobs of a target have only one copy to the images of that target."""
    targets = (addition.repository for addition in preview.additions)
    warnings = {target: copies.warning for target, copies in zip(targets, locations, strict=True) if copies.warning}
    return tuple(
        replace(described, warnings=(*described.warnings, warnings[image.target]))
        if image.target in warnings
        else described
        for image, described in zip(preview.command.images, promoted, strict=True)
    )


async def _wait_for_copies(services: Services, preview: PromotionPreview) -> list[PushCopies]:
    """Wait for the copies of each target as a push does, and return the new ones."""
    ensure_copies = services.registry.ensure_copies
    share = current_actor.get().share
    locations = list[PushCopies]()
    try:
        async with asyncio.timeout(COPY_WAIT_SECONDS):
            for addition in preview.additions:
                blobs = tuple(addition.blobs)
                locations.append(await ensure_copies(addition.repository, blobs, share))
    except TimeoutError as error:
        raise NotDurable(
            f"nothing was promoted: the blobs for {addition.repository} are still being copied to another region. "
            "Retry; copied data is kept."
        ) from error
    except errors.WriteQuorumNotMet as error:
        raise NotDurable(
            f"nothing was promoted: the blobs are not yet in as many regions as the durability rule of "
            f"{addition.repository} requires. Check that enough regions are up, and retry; copied data is kept."
        ) from error
    except errors.NodeBusy as error:
        raise errors.TooManyRequests(str(error)) from error
    return locations


async def _commit(services: Services, preview: PromotionPreview, locations: list[PushCopies]) -> bool:
    """Propose the promotion, and then the new locations of its blobs. Return False if the preview is out of date."""
    for image in preview.command.images:  # A proposal can take effect although it fails, so the records come first.
        target = ContentDestination(repository=image.target)
        record_read(services.requester(Purpose.PROMOTION), image.source, manifest=image.digest, destination=target)

    result = await services.proposer.propose(preview.command)
    if result.status is ResultStatus.DONE:
        for copies in locations:
            await record_copies(services.proposer, copies.records(result.index))
        return True

    if result.violation:
        targets = [addition.repository for addition in preview.additions]
        async with services.registry.checks.recording_refusal(services.requester(Purpose.PROMOTION), targets):
            raise errors.RuleViolated(result.violation, services.state.read_blocking(ReadTxn.rules))
    if result.digests:
        raise refusal_error(result.reason, result.digests[0])
    if result.reason is not ResultReason.RESOURCE_CHANGED:
        raise errors.OutcomeUnknown(f"the command was rejected: {result.reason}")
    return False
