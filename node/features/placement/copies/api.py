"""The operation that shows the blobs that have only one copy, and the images that cannot be pulled."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from functools import partial
from typing import Literal

from consensus.model.names import Digest, RepositoryName
from consensus.state.reachability import MAX_TAGS, tags_of_ancestors
from consensus.state.view import ReadTxn
from consensus.system import clock
from node.access import Action
from node.cluster import calls
from node.cluster.client import ClusterClient
from node.features.placement.copies.plan import Blob, Layout
from node.features.placement.copies.queries import load_blobs, scan
from node.features.placement.copies.survey import read_layout, survey
from node.management.operation import operation
from node.management.services import Services
from node.metadata.background_reads import BackgroundReader
from node.schemas.api import ApiRequest
from node.schemas.base import Schema
from node.schemas.replication import MAX_DIGESTS, BlobPresence, DigestsRequest

MAX_IMAGES = 1000
MAX_EXAMINED_BLOBS = 10_000  # Further blobs without a reachable store are counted, but not looked up.


class MemberBlobs(Schema, frozen=True):
    """The blobs whose only recorded copy is in one member's store. Members that share a store show the same blobs.

    `oldest_seconds` is the time since the oldest of them was pushed, or null if there are none.
    """

    member: str
    region: str
    reachable: bool
    leaving: bool
    single_copy_blobs: int
    single_copy_bytes: int
    oldest_seconds: float | None


class AffectedImage(Schema, frozen=True):
    """An image that cannot be pulled. Pushing it again repairs it.

    Attributes:
        tags: Some of the tags of the manifest, and of the indexes that contain it.
        state: "lost" if no member has one of its blobs, and "unreachable" if only unreachable members do.
        members: The current or former members that had those blobs.
    """

    repository: str
    tags: tuple[str, ...]
    digest: str
    state: Literal["lost", "unreachable"]
    members: tuple[str, ...]


class BlobSafety(Schema, frozen=True):
    """The blobs of the cluster that are at risk.

    Attributes:
        oldest_seconds: The time since the oldest blob with only one copy was pushed, or null if there is none.
        lost_blobs: The number of blobs of images that no member has.
        unreachable_blobs: The number of blobs of images that only unreachable members have.
        truncated: Whether there may be more images than are listed.
    """

    single_copy_blobs: int
    single_copy_bytes: int
    oldest_seconds: float | None
    lost_blobs: int
    unreachable_blobs: int
    members: tuple[MemberBlobs, ...]
    images: tuple[AffectedImage, ...]
    truncated: bool


@operation("GET", "/cluster/blobs", Action.INSPECT)
async def get_blob_safety(services: Services, _: ApiRequest) -> BlobSafety:
    """Count the blobs that have only one copy, and list up to 1,000 images whose blobs are lost or unreachable."""
    layout = await services.read(partial(read_layout, services.config, await survey(services.cluster)))
    return await assess(services.this_member.read, services.cluster, layout)


async def assess(read: BackgroundReader, cluster: ClusterClient, layout: Layout) -> BlobSafety:
    """Scan all blobs. A blob that a reachable member has cached is neither lost nor unreachable."""
    counts = Counter[str]()
    sizes = Counter[str]()
    oldest_ms = dict[str, int]()
    examined, unreadable = list[int](), Counter[bool]()  # The key of `unreadable` is whether the blobs are lost.
    async for group in scan(read):
        if len(stores := {each.store for each in layout.holders_of(group.stores)}) == 1:
            store = stores.pop()
            counts[store] += group.blobs
            sizes[store] += group.size_bytes
            oldest_ms[store] = min(group.oldest_ms, oldest_ms.get(store, group.oldest_ms))
        if not layout.is_readable(group.stores):
            ids = group.ids[: MAX_EXAMINED_BLOBS - len(examined)]
            examined += ids
            unreadable[layout.is_lost(group.stores)] += group.blobs - len(ids)
    is_truncated = unreadable.total() > 0
    images = dict[tuple[str, Digest], AffectedImage]()
    for start in range(0, len(examined), MAX_DIGESTS):
        blobs = await read(partial(load_blobs, ids=examined[start : start + MAX_DIGESTS]))
        missing = await uncached(cluster, layout, blobs)
        unreadable.update(await read(partial(_add_images, images, layout, missing)))
    ages = {store: abs(clock.cluster_ms() - time_ms) / 1000 for store, time_ms in oldest_ms.items()}
    return BlobSafety(
        single_copy_blobs=counts.total(),
        single_copy_bytes=sizes.total(),
        oldest_seconds=max(ages.values(), default=None),
        lost_blobs=unreadable[True],
        unreachable_blobs=unreadable[False],
        members=tuple(
            MemberBlobs(name, region, reachable, leaving, counts[store], sizes[store], ages.get(store))
            for name, region, store, reachable, leaving in layout.holders
        ),
        images=tuple(sorted(images.values(), key=lambda each: (each.repository, each.tags, each.digest))),
        truncated=is_truncated or len(images) >= MAX_IMAGES,
    )


async def uncached(cluster: ClusterClient, layout: Layout, blobs: Sequence[Blob]) -> list[Blob]:
    """Return the blobs that no reachable member has in its store."""
    request = DigestsRequest(digests=tuple(str(each.digest) for each in blobs), include_report=False)
    names = [each.name for each in layout.holders if each.reachable]
    replies = await cluster.call_each(names, calls.blob_presence, request)
    cached = {digest for reply in replies if isinstance(reply, BlobPresence) for digest in reply.present}
    return [each for each in blobs if str(each.digest) not in cached]


def _add_images(
    images: dict[tuple[str, Digest], AffectedImage], layout: Layout, blobs: Sequence[Blob], txn: ReadTxn
) -> list[bool]:
    """Add the images that need the blobs to `images`. Return, for each blob of an image, whether it is lost."""
    results = []
    for blob in blobs:
        is_lost = layout.is_lost(blob.stores)
        names = {each.name for each in layout.holders_of(blob.stores)}
        names |= {layout.former[store] for store in blob.stores if store in layout.former}
        manifests = txn.manifests_referencing(blob.digest, max(1, MAX_IMAGES - len(images)))
        results += [is_lost] if manifests else []
        for repository, digest in manifests:
            known = images.get((repository, digest))
            if known or len(images) < MAX_IMAGES:
                images[repository, digest] = AffectedImage(
                    repository=repository,
                    tags=known.tags if known else _tags(txn, RepositoryName(repository), digest),
                    digest=str(digest),
                    state="lost" if is_lost else known.state if known else "unreachable",
                    members=tuple(sorted(names.union(known.members if known else ()))),
                )
    return results


def _tags(txn: ReadTxn, repository: RepositoryName, digest: Digest) -> tuple[str, ...]:
    inherited = txn.inspect(partial(tags_of_ancestors, repository=txn.repository_id(repository), digest=digest))
    return (*txn.manifest_tags(repository, digest, MAX_TAGS), *map(str, inherited or ()))
