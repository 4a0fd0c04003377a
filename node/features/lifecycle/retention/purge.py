"""The operation that permanently deletes a manifest or a blob, and every image that contains it.

The operation has every member delete the bytes, and reports the members that did not confirm that. The garbage
collector of such a member deletes them when it sees the event `blob.purged`.
"""

from __future__ import annotations

from collections.abc import Container
from functools import partial
from graphlib import TopologicalSorter
from hashlib import sha256
from typing import Annotated, NamedTuple

from msgspec import Meta

from consensus.model import globs
from consensus.model.names import Digest, RepositoryName, Tag
from consensus.state.commands.images import PurgeImages, RemovalStep
from consensus.state.read.gc_queries import blobs_purged_with, unlinked_and_unknown_blobs
from consensus.state.read.resources import list_resources
from consensus.state.read.view import ReadTxn
from consensus.system.tasks import run_all
from node.access import ALL_REPOSITORIES, Action
from node.errors import Conflict, NotFound, Problem
from node.features.lifecycle.retention import queries
from node.features.lifecycle.retention.graph import ImageGraph, Item
from node.features.lifecycle.retention.planner import BATCH_STEPS
from node.features.placement.gc.erasure import erase_everywhere
from node.management.operation import operation
from node.management.reads import read_in_background
from node.management.services import Services
from node.metadata.outcomes import propose_or_raise
from node.schemas.api import ApiRequest
from node.schemas.base import Schema
from node.schemas.replication import DigestText

MAX_ATTEMPTS = 3
MAX_SHARED_BLOBS = 100
MAX_REPEATED_BLOBS = 10_000  # The most blobs of earlier purges that a repeated purge checks.
OUT_OF_REACH = (
    "the text of manifests, such as annotations, can remain in each member's wal/, state/, snapshots/ and previous/",
    "unfinished uploads, and copies of uploads that other members are still receiving, remain until they expire",
    "a purge does not reach existing backups, mirrors, the stores of removed or replaced members, or clients' caches",
)

_EMPTY_JSON = f"sha256:{sha256(b'{}').hexdigest()}"


class PurgeRequest(ApiRequest, frozen=True):
    """A request to purge a digest.

    Attributes:
        digest: The digest of a manifest, an index or a blob.
        repositories: A glob that limits the repositories.
        force: Whether to delete immutable tags too.
        dry_run: Whether to only return what would be deleted.
    """

    digest: DigestText
    repositories: Annotated[globs.RepositoryGlob, Meta(description="A repository glob.")] = ALL_REPOSITORIES
    force: bool = False
    dry_run: bool = False


class PurgedContent(Schema, frozen=True):
    """The content that is deleted from one repository. `immutable_tags` lists the tags that need `force`."""

    repository: str
    tags: tuple[str, ...]
    immutable_tags: tuple[str, ...]
    manifests: tuple[str, ...]
    blobs: tuple[str, ...]


class SharedBlob(Schema, frozen=True):
    """A blob of a purged image that stays in the registry, and one of the repositories that still have it."""

    digest: str
    repository: str


class PendingPurge(Schema, frozen=True):
    """A member that has not confirmed the deletion of the bytes, and the reason."""

    member: str
    reason: str


class PurgeResult(Schema, frozen=True):
    """The content that was deleted, or would be if it is a dry run.

    Attributes:
        shared_blobs: Up to 100 blobs of that content that stay.
        pending: The members that may still have the bytes. Repeat the purge to check them again.
        other_copies: Descriptions of the copies that a purge cannot delete, such as backups and object versions.
    """

    dry_run: bool
    repositories: tuple[PurgedContent, ...]
    shared_blobs: tuple[SharedBlob, ...]
    pending: tuple[PendingPurge, ...] = ()
    other_copies: tuple[str, ...] = ()


class _Purge(NamedTuple):
    """The plan for one repository. `deletions` leave its manifests restorable, and `expiries` then forget them."""

    repository_id: int
    content: PurgedContent
    deletions: list[RemovalStep]
    expiries: list[RemovalStep]
    shared: list[Digest]  # The blobs that other manifests of the repository need.


@operation("POST", "/purges", Action.MANAGE, NotFound, Conflict)
async def purge_digest(services: Services, request: PurgeRequest) -> PurgeResult:
    """Permanently delete a digest, for example because it contains a secret. This cannot be undone.

    The images that contain the digest are deleted too, with their tags, attachments and the children and blobs that
    nothing else uses. That includes deleted manifests which could still be restored. Pins do not prevent a purge.
    """
    digest = Digest.parse(request.digest)
    may_be_pending_in = await services.registry.intents.lookup.commit_everywhere(digest)
    purges, shared = await read_in_background(services, partial(_plan, request))
    contents = tuple(purge.content for purge in purges)
    other_copies = await services.read(_other_copies)
    not_found = f"no repository that matches {request.repositories} has {request.digest}"

    if request.dry_run:
        if not purges and not await read_in_background(services, partial(_may_have_left_bytes, digest)):
            raise NotFound(Problem(not_found, "digest"))
        return PurgeResult(dry_run=True, repositories=contents, shared_blobs=shared, other_copies=other_copies)

    await _remove_from_repositories(services, request, purges)
    await _fence(services, request, may_be_pending_in)
    earlier = await read_in_background(services, partial(blobs_purged_with, digest=digest, limit=MAX_REPEATED_BLOBS))

    blobs = {request.digest, *map(str, earlier)}
    for content in contents:
        blobs.update(content.blobs)
    replies = await erase_everywhere(services, sorted(blobs))

    pending = {reply.member: PendingPurge(reply.member, reply.problem) for reply in replies if reply.problem}
    if not (purges or pending or any(reply.erased_blobs for reply in replies)):
        raise NotFound(f"{not_found}, and no current member's store has bytes that are left to purge")

    retained = sorted({reply.retained_copies for reply in replies if reply.retained_copies})
    return PurgeResult(request.dry_run, contents, shared, tuple(pending.values()), (*retained, *other_copies))


def _other_copies(txn: ReadTxn) -> tuple[str, ...]:
    destinations = [
        f"the destination of {kind} {resource.name} may have a copy: delete it there"
        for kind in ("BackupSchedule", "Mirror")
        for resource in list_resources(txn, kind)
    ]
    return (*destinations, *OUT_OF_REACH)


def _may_have_left_bytes(digest: Digest, txn: ReadTxn) -> bool:
    """Return whether an earlier deletion or purge of the digest may still have bytes in a store."""
    unlinked, _ = unlinked_and_unknown_blobs(txn, [digest])
    return bool(unlinked or blobs_purged_with(txn, digest, limit=1))


async def _remove_from_repositories(services: Services, request: PurgeRequest, purges: list[_Purge]) -> None:
    for _ in range(MAX_ATTEMPTS):
        if not purges:
            return

        immutable = [f"{purge.content.repository}:{tag}" for purge in purges for tag in purge.content.immutable_tags]
        if immutable and not request.force:
            raise Conflict(
                f"cannot purge {request.digest}: {immutable[0]} is immutable. Use `meridian image purge --force`"
            )

        for purge in purges:
            await _apply(services, purge, Digest.parse(request.digest), force=request.force)

        # A client may have pushed meanwhile, or renamed a repository to a name that the request does not select.
        planned = {purge.repository_id for purge in purges}
        purges, _ = await read_in_background(services, partial(_plan, request, also_in=planned))
    raise Conflict(f"clients keep pushing {request.digest}; revoke their access and purge it again")


async def _fence(services: Services, request: PurgeRequest, repositories: set[str]) -> None:
    """Keep the pending records of members that did not answer from adding the digest to these repositories later."""
    blobs = (Digest.parse(request.digest),)
    selected = [RepositoryName(name) for name in repositories if globs.matches((request.repositories,), name)]
    await run_all(
        propose_or_raise(services.proposer, PurgeImages(repository, steps=(), blobs=blobs)) for repository in selected
    )


async def _apply(services: Services, purge: _Purge, digest: Digest, *, force: bool) -> None:
    """Delete the images, and then forget them and their blobs. The digest goes last, so a retry finds what remains."""
    repository = RepositoryName(purge.content.repository)
    for steps, delete_only in ((purge.deletions, True), (purge.expiries, False)):
        for start in range(0, len(steps), BATCH_STEPS):
            batch = tuple(steps[start : start + BATCH_STEPS])
            command = PurgeImages(repository, steps=batch, blobs=(), force=force, delete_only=delete_only)
            await propose_or_raise(services.proposer, command)

    await propose_or_raise(services.proposer, PurgeImages(repository, steps=(), blobs=(digest,)))


def _plan(
    request: PurgeRequest, txn: ReadTxn, also_in: Container[int] = ()
) -> tuple[list[_Purge], tuple[SharedBlob, ...]]:
    digest = Digest.parse(request.digest)
    purges = [
        _plan_repository(txn, repository, name, digest)
        for repository, name in queries.repositories_containing(txn, digest).items()
        if repository in also_in or globs.matches((request.repositories,), name)
    ]
    return purges, _shared_blobs(txn, purges)


def _shared_blobs(txn: ReadTxn, purges: list[_Purge]) -> tuple[SharedBlob, ...]:
    """Return the blobs of the purged images that stay, because another manifest or repository has them."""
    stays_in: dict[str, str] = {}
    unlinked_from: dict[str, set[str]] = {}
    for purge in purges:
        for digest in purge.shared:
            stays_in[str(digest)] = purge.content.repository
        for blob in purge.content.blobs:
            unlinked_from.setdefault(blob, set()).add(purge.content.repository)

    for blob in unlinked_from.keys() - stays_in.keys():
        repositories = txn.repositories_with(Digest.parse(blob), limit=len(purges) + 1)
        remaining = [name for name in repositories if name not in unlinked_from[blob]]
        if remaining:
            stays_in[blob] = remaining[0]

    stays_in.pop(_EMPTY_JSON, None)  # It holds no secret, and purging it would delete most signatures and SBOMs.
    return tuple(SharedBlob(blob, stays_in[blob]) for blob in sorted(stays_in)[:MAX_SHARED_BLOBS])


def _plan_repository(txn: ReadTxn, repository: int, name: str, digest: Digest) -> _Purge:
    graph = ImageGraph(txn, repository, with_deleted=True)
    containing = _manifests_containing(txn, repository, graph, digest)
    roots = list(TopologicalSorter(containing).static_order())  # An index precedes its children.
    root_tags = [tag.name for tag in graph.tags.values() if tag.digest in containing]
    other_images = set(graph.named_like_attachments)
    removed = list(graph.cascade([*root_tags, *roots], lambda item: item not in other_images))

    tags = sorted(item for item in removed if isinstance(item, str))
    dependents = [item for item in reversed(removed) if isinstance(item, bytes) and item not in containing]
    manifests = dependents + roots  # The roots expire last, so that a retry finds the remaining dependents.

    contents = [graph.manifests[manifest].content for manifest in manifests]
    is_purged = queries.blob_exclusivity(txn, repository, contents)
    if txn.blob(RepositoryName(name), digest):
        is_purged[digest] = True

    content = PurgedContent(
        repository=name,
        tags=tuple(tags),
        immutable_tags=tuple(tag for tag in tags if txn.check_tag(name, tag, "delete")),
        manifests=tuple(str(Digest.from_bytes(manifest)) for manifest in manifests),
        blobs=tuple(str(blob) for blob in is_purged if is_purged[blob]),
    )
    return _Purge(
        repository_id=repository,
        content=content,
        deletions=[_step(graph, item) for item in removed],
        expiries=[_step(graph, manifest) for manifest in manifests],
        shared=[blob for blob in is_purged if not is_purged[blob]],
    )


def _manifests_containing(txn: ReadTxn, repository: int, graph: ImageGraph, digest: Digest) -> dict[bytes, list[bytes]]:
    """Map each manifest that has the digest, or contains it at any depth, to its parents."""
    using_blob = queries.contents_using_blob(txn, repository, digest)
    pending = [
        manifest.digest
        for manifest in graph.manifests.values()
        if manifest.digest == digest.packed or manifest.content in using_blob
    ]

    containing: dict[bytes, list[bytes]] = {}
    while pending:
        packed = pending.pop()
        if packed not in containing:
            containing[packed] = graph.parents[packed]
            pending += graph.parents[packed]
    return containing


def _step(graph: ImageGraph, item: Item) -> RemovalStep:
    if isinstance(item, str):
        return RemovalStep(Tag(item), Digest.from_bytes(graph.tags[item].digest))
    return RemovalStep(None, Digest.from_bytes(item))
