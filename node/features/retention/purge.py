"""The operation that permanently deletes a manifest or a blob, and every image that contains it.

Each member's garbage collector deletes the content of a blob as soon as it sees the event `blob.purged`.
"""

from __future__ import annotations

from functools import partial
from graphlib import TopologicalSorter
from hashlib import sha256
from typing import Annotated, NamedTuple

import msgspec
from msgspec import Meta

from consensus.model import globs
from consensus.model.names import Digest, RepositoryName, Tag
from consensus.state.commands import PurgeImages, RemovalStep
from consensus.state.view import ReadTxn
from node.access import ALL_REPOSITORIES, Action
from node.errors import Conflict, NotFound
from node.features.catalog.search import read_in_background
from node.features.retention.graph import ImageGraph, Item
from node.features.retention.kinds import require_version
from node.features.retention.planner import BATCH_STEPS
from node.management.operation import operation
from node.management.services import Services
from node.metadata.outcomes import propose
from node.schemas.api import ApiRequest
from node.schemas.replication import DigestText, Schema
from node.telemetry.metrics import metrics

MAX_ATTEMPTS = 3
MAX_SHARED_BLOBS = 100

_EMPTY_JSON = f"sha256:{sha256(b'{}').hexdigest()}"
_REFERENCES = "(SELECT * FROM manifest_blobs UNION ALL SELECT * FROM deleted_manifest_blobs)"
_REPOSITORIES = (
    "WITH c AS (SELECT id FROM contents WHERE digest = ?1) SELECT id, name FROM repositories WHERE id IN ("
    "SELECT repository FROM manifests WHERE content IN c UNION SELECT repository FROM deleted_manifests"
    " WHERE content IN c UNION SELECT repository FROM links WHERE blob = (SELECT id FROM blobs WHERE digest = ?1))"
    " ORDER BY name"
)
_USERS = f"SELECT content FROM {_REFERENCES} WHERE repository = ? AND blob = (SELECT id FROM blobs WHERE digest = ?)"  # noqa: S608
_BLOBS = (
    "SELECT b.digest, min(n.content IN (SELECT value FROM json_each(?2))) AS is_unused"  # noqa: S608
    f" FROM {_REFERENCES} n CROSS JOIN blobs b ON b.id = n.blob WHERE n.repository = ?1 GROUP BY n.blob"
    " HAVING max(n.content IN (SELECT value FROM json_each(?2)))"
)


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


class PurgeResult(Schema, frozen=True):
    """The content that was deleted, or would be if it is a dry run, and up to 100 blobs of it that stay."""

    dry_run: bool
    repositories: tuple[PurgedContent, ...]
    shared_blobs: tuple[SharedBlob, ...]


class _Purge(NamedTuple):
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
    await services.read(require_version)
    purges, shared = await read_in_background(services, partial(_plan, request))
    if not purges:
        raise NotFound(f"no repository that matches {request.repositories} has {request.digest}")
    result = PurgeResult(request.dry_run, tuple(each.content for each in purges), shared)
    for _ in range(MAX_ATTEMPTS):
        if request.dry_run or not purges:
            return result
        immutable = [f"{each.content.repository}:{tag}" for each in purges for tag in each.content.immutable_tags]
        if immutable and not request.force:
            raise Conflict(f"cannot purge {request.digest}: {immutable[0]} is immutable. Use `meridian purge --force`")
        for purge in purges:
            await _apply(services, purge, Digest.parse(request.digest), force=request.force)
        purges, _ = await read_in_background(services, partial(_plan, request))  # A client may have pushed meanwhile.
    raise Conflict(f"clients keep pushing {request.digest}; revoke their access and purge it again")


async def _apply(services: Services, purge: _Purge, digest: Digest, *, force: bool) -> None:
    """Delete the images, and then forget them and their blobs. The digest goes last, so a retry finds what remains."""
    repository = RepositoryName(purge.content.repository)
    for steps, delete_only in ((purge.deletions, True), (purge.expiries, False)):
        for start in range(0, len(steps), BATCH_STEPS):
            batch = tuple(steps[start : start + BATCH_STEPS])
            await propose(services.proposer, PurgeImages(repository, batch, (), force, delete_only))
    await propose(services.proposer, PurgeImages(repository, (), (digest,)))
    metrics().lifecycle.purged_manifests.inc(len(purge.content.manifests))


def _plan(request: PurgeRequest, txn: ReadTxn) -> tuple[list[_Purge], tuple[SharedBlob, ...]]:
    digest = Digest.parse(request.digest)
    purges = [
        _plan_repository(txn, repository, name, digest)
        for repository, name in txn.query(_REPOSITORIES, digest.packed)
        if globs.matches((request.repositories,), name)
    ]
    shared = {str(blob): each.content.repository for each in purges for blob in each.shared}
    unlinked = {(each.content.repository, blob) for each in purges for blob in each.content.blobs}
    for blob in {blob for _, blob in unlinked} - shared.keys():
        names = txn.repositories_with(Digest.parse(blob), len(purges) + 1)
        if other := next((name for name in names if (name, blob) not in unlinked), None):
            shared[blob] = other
    shared.pop(_EMPTY_JSON, None)  # It holds no secret, and purging it would delete most signatures and SBOMs.
    return purges, tuple(SharedBlob(*each) for each in sorted(shared.items())[:MAX_SHARED_BLOBS])


def _plan_repository(txn: ReadTxn, repository: int, name: str, digest: Digest) -> _Purge:
    graph = ImageGraph(txn, repository, with_deleted=True)
    users = {content for (content,) in txn.query(_USERS, repository, digest.packed)}
    pending = [key for key, each in graph.manifests.items() if key == digest.packed or each.content in users]
    containing: dict[bytes, list[bytes]] = {}  # The manifests that contain the digest, each with its parents.
    while pending:
        if (key := pending.pop()) not in containing:
            containing[key] = graph.parents[key]
            pending += graph.parents[key]
    roots = [*TopologicalSorter(containing).static_order()]
    root_tags = [tag.name for tag in graph.tags.values() if tag.digest in containing]
    removed = [*graph.cascade([*root_tags, *roots], lambda _: True)]
    tags = sorted(item for item in removed if isinstance(item, str))
    manifests = [*(item for item in reversed(removed) if isinstance(item, bytes) and item not in containing), *roots]
    contents = msgspec.json.encode([graph.manifests[key].content for key in manifests]).decode()
    is_unused = {Digest.from_bytes(packed): bool(flag) for packed, flag in txn.query(_BLOBS, repository, contents)}
    is_unused |= {digest: True} if txn.blob(RepositoryName(name), digest) else {}
    content = PurgedContent(
        repository=name,
        tags=tuple(tags),
        immutable_tags=tuple(tag for tag in tags if txn.rules().check_tag(name, tag, "delete")),
        manifests=tuple(str(Digest.from_bytes(key)) for key in manifests),
        blobs=tuple(str(blob) for blob, flag in is_unused.items() if flag),
    )
    shared = [blob for blob, flag in is_unused.items() if not flag]
    return _Purge(content, [_step(graph, each) for each in removed], [_step(graph, each) for each in manifests], shared)


def _step(graph: ImageGraph, item: Item) -> RemovalStep:
    if isinstance(item, str):
        return RemovalStep(Tag(item), Digest.from_bytes(graph.tags[item].digest))
    return RemovalStep(None, Digest.from_bytes(item))
