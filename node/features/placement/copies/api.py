"""The operation that shows the blobs that have only one copy, and the images that cannot be pulled."""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Sequence
from functools import cache, partial
from pathlib import Path
from typing import Literal

from msgspec.structs import replace

from consensus.model.names import Digest, RepositoryName
from consensus.state.read.reachability import MAX_TAGS, tags_of_ancestors
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.access import Action
from node.cluster import calls
from node.cluster.client import ClusterClient
from node.cluster.inventory_db import advertised_anywhere
from node.features.placement.copies.counts import BlobCounts, current_counts
from node.features.placement.copies.outages import members_with_failed_store
from node.features.placement.copies.queries import blob_ids, load_blobs
from node.features.placement.copies.unrecorded import without_copied_blobs
from node.health.checks import Check
from node.health.effects import failures
from node.management.operation import operation
from node.management.services import Services
from node.metadata.background_reads import LocalReader
from node.schemas.api import ApiRequest
from node.schemas.base import NoArguments, Schema
from node.schemas.replication import MAX_DIGESTS, BlobPresence, DigestsRequest, MemberStatus
from replication.placement.planner import Blob, Layout
from replication.reports import RepairReport

MAX_IMAGES = 1000
MAX_EXAMINED_BLOBS = 10_000  # Further blobs without a reachable store are counted, but not looked up.


class MemberBlobs(Schema, frozen=True):
    """The blobs whose only usable copy is in one member's store. Members that share a store show the same blobs.

    `oldest_seconds` is the time since the oldest of them was pushed, or null if there are none. A member whose store
    has failed is not `reachable`.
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
        default_copies: The number of copies that a blob should have if no DurabilityRule matches.
    """

    single_copy_blobs: int
    single_copy_bytes: int
    oldest_seconds: float | None
    lost_blobs: int
    unreachable_blobs: int
    members: tuple[MemberBlobs, ...]
    images: tuple[AffectedImage, ...]
    truncated: bool
    default_copies: int


@operation("GET", "/cluster/blobs", Action.INSPECT)
async def get_blob_safety(services: Services, _: ApiRequest) -> BlobSafety:
    """Count the blobs that have only one copy, and list up to 1,000 images whose blobs are lost or unreachable."""
    probes, failing, repairs = await asyncio.gather(
        services.cluster.probe(), members_with_failed_store(services.cluster), _repair_reports(services.cluster)
    )
    if failures(tuple(services.reported_checks()), [Check.STORE]):
        failing.add(services.this_member.member)
    usable = {member: round_trips for member, round_trips in probes.items() if member not in failing}
    layout = await services.cluster.layout(services.read, usable)
    counts = await current_counts(services.config, services.read_local)
    counts = await without_copied_blobs(services.config, services.read_local, layout, counts)
    return await assess(services.read_local, services.cluster, layout, counts, repairs)


async def assess(
    read_local: LocalReader,
    cluster: ClusterClient,
    layout: Layout,
    counts: BlobCounts,
    repairs: Sequence[RepairReport] = (),
    *,
    inventory: Path | None = None,
) -> BlobSafety:
    """Evaluate the counts for a layout, and add the files that `repairs` report as lost.

    A blob that a reachable member has in its store is neither lost nor unreachable. With the file of this member's
    `inventory`, the members are asked only about the blobs that it lists, so a very recent copy may be overlooked.
    """
    missing = _MissingBlobs(read_local, cluster, layout, inventory)
    await missing.add_unreadable(counts)
    for report in repairs:
        await missing.add_lost_files(report)

    members = _single_copies(layout, counts)
    by_store = {member.store: row for member, row in zip(layout.members, members, strict=True)}
    ages = [member.oldest_seconds for member in members if member.oldest_seconds is not None]
    images = sorted(missing.images.values(), key=lambda image: (image.repository, image.tags, image.digest))
    return BlobSafety(
        single_copy_blobs=sum(member.single_copy_blobs for member in by_store.values()),
        single_copy_bytes=sum(member.single_copy_bytes for member in by_store.values()),
        oldest_seconds=max(ages, default=None),
        lost_blobs=missing.blobs["lost"],
        unreachable_blobs=missing.blobs["unreachable"],
        members=tuple(members),
        images=tuple(images),
        truncated=missing.is_truncated or len(images) >= MAX_IMAGES,
        default_copies=layout.default_copies,
    )


async def _repair_reports(cluster: ClusterClient) -> list[RepairReport]:
    replies = await cluster.call_all(calls.replication, NoArguments())
    reports = [reply.replication for reply in replies if isinstance(reply, MemberStatus)]
    return [report.repair for report in reports if report and report.repair]


def _single_copies(layout: Layout, counts: BlobCounts) -> list[MemberBlobs]:
    """Return each member's only copies, in order. An unreachable store counts only if no reachable one has the blob."""
    counted_stores = cache(layout.counted_stores)
    reachable_stores = {member.store for member in layout.members if member.reachable}
    groups_by_store = defaultdict(list)
    for group in counts.groups():
        stores = counted_stores(group.stores & reachable_stores) or counted_stores(group.stores)
        if len(stores) == 1:
            (only_store,) = stores
            groups_by_store[only_store].append(group)

    rows = []
    for member in layout.members:
        groups = groups_by_store[member.store]
        oldest_ms = min((group.oldest_ms for group in groups), default=None)
        row = MemberBlobs(
            member=member.name,
            region=member.region,
            reachable=member.reachable,
            leaving=member.leaving,
            single_copy_blobs=sum(group.blobs for group in groups),
            single_copy_bytes=sum(group.size_bytes for group in groups),
            oldest_seconds=None if oldest_ms is None else abs(clock.cluster_ms() - oldest_ms) / 1000,
        )
        rows.append(row)
    return rows


_State = Literal["lost", "unreachable"]


class _MissingBlobs:
    """Collects the number of blobs that no reachable member has, and the images that need them."""

    def __init__(self, read_local: LocalReader, cluster: ClusterClient, layout: Layout, inventory: Path | None) -> None:
        self._inventory = inventory
        self._read_local = read_local
        self._cluster = cluster
        self._layout = layout
        self._examined: set[int] = set()
        self.blobs = Counter[_State]()
        self.images: dict[tuple[str, Digest], AffectedImage] = {}
        self.is_truncated = False

    async def add_unreadable(self, counts: BlobCounts) -> None:
        """Add the blobs that are recorded in no reachable store."""
        is_unreadable = cache(lambda stores: not self._layout.is_readable(stores))
        unexamined = Counter[_State]()
        for counted in counts.groups():
            if is_unreadable(counted.stores):
                unexamined[self._state_of(counted.stores)] += counted.blobs

        ids_by_state = defaultdict[_State, list[int]](list)
        room = MAX_EXAMINED_BLOBS
        async for group in counts.find(self._read_local, is_unreadable):
            state = self._state_of(group.stores)
            ids = group.ids[:room]
            ids_by_state[state] += ids
            unexamined[state] -= len(ids)
            room -= len(ids)
            if len(ids) < group.blobs:
                self.blobs += unexamined
                self.is_truncated = True
                break

        for state, ids in ids_by_state.items():
            await self._examine(ids, state)

    async def add_lost_files(self, report: RepairReport) -> None:
        """Add the blobs that are missing from the only store in which they are recorded."""
        digests = [Digest.parse(text) for text in report.lost_digests]
        if digests:
            await self._examine(await self._read_local(partial(blob_ids, digests=digests)), "lost")
        if report.lost > len(digests):
            self.blobs["lost"] += report.lost - len(digests)
            self.is_truncated = True

    def _state_of(self, stores: frozenset[str]) -> _State:
        return "lost" if self._layout.is_lost(stores) else "unreachable"

    async def _examine(self, ids: Sequence[int], state: _State) -> None:
        new_ids = [blob_id for blob_id in ids if blob_id not in self._examined]
        self._examined.update(new_ids)
        for start in range(0, len(new_ids), MAX_DIGESTS):
            blobs = await self._read_local(partial(load_blobs, ids=new_ids[start : start + MAX_DIGESTS]))
            absent = await self._absent_everywhere(blobs)
            await self._read_local(partial(self._add_blobs, absent, state))

    async def _absent_everywhere(self, blobs: Sequence[Blob]) -> list[Blob]:
        digests = [blob.digest for blob in blobs]
        if self._inventory:
            digests = list(await asyncio.to_thread(advertised_anywhere, self._inventory, digests))
        if not digests:
            return list(blobs)

        request = DigestsRequest(digests=tuple(map(str, digests)), include_report=False)
        names = [member.name for member in self._layout.members if member.reachable]
        present: set[str] = set()
        for reply in await self._cluster.call_each(names, calls.blob_presence, request):
            if isinstance(reply, BlobPresence):
                present.update(reply.present)
        return [blob for blob in blobs if str(blob.digest) not in present]

    def _add_blobs(self, blobs: Sequence[Blob], state: _State, txn: ReadTxn) -> None:
        for blob in blobs:
            manifests = txn.manifests_referencing(blob.digest, max(1, MAX_IMAGES - len(self.images)))
            if manifests:
                self.blobs[state] += 1

            members = self._layout.names_of(blob.stores)
            for repository, digest in manifests:
                self._add_image(txn, repository, digest, state, members)

    def _add_image(self, txn: ReadTxn, repository: str, digest: Digest, state: _State, members: set[str]) -> None:
        image = self.images.get((repository, digest))
        if image is None:
            if len(self.images) >= MAX_IMAGES:
                return
            tags = _tags(txn, RepositoryName(repository), digest)
            image = AffectedImage(repository, tags, str(digest), state, members=())

        worst_state = "lost" if state == "lost" else image.state
        all_members = tuple(sorted(members.union(image.members)))
        self.images[repository, digest] = replace(image, state=worst_state, members=all_members)


def _tags(txn: ReadTxn, repository: RepositoryName, digest: Digest) -> tuple[str, ...]:
    inherited = txn.inspect(partial(tags_of_ancestors, repository=txn.repository_id(repository), digest=digest))
    return (*txn.manifest_tags(repository, digest, MAX_TAGS), *map(str, inherited or ()))
