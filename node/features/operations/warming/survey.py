"""Gathers the facts for `plan_warming`. The preview and the job both get their plan from here."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from consensus.errors import InvalidName
from consensus.model.names import Digest, RepositoryName
from consensus.state.read.repository_names import renamed_since
from consensus.state.read.view import ReadTxn
from consensus.system import disk
from node.cluster import calls
from node.cluster.calls import peer_call
from node.cluster.client import ClusterClient, UnreachableMember
from node.cluster.members import members
from node.config.schema import Config
from node.errors import Conflict
from node.features.operations.warming.plan import Image, ImageBlob, StoreRoom, WarmingPlan, plan_warming
from node.features.operations.warming.pulls import PulledImage, PullStatistics, collect_pulls
from node.features.operations.warming.queries import entries_with_pulls
from node.features.operations.warming.schemas import WarmingPreview
from node.management.services import Services
from node.runtime.disk_space import SpaceLimit
from node.schemas.base import NoArguments
from node.schemas.replication import MAX_DIGESTS, MAX_IMAGE_BLOBS, DigestsRequest
from node.units import format_count
from replication.placement import queries
from replication.placement.planner import ClusterMember
from replication.placement.scan import PolicyScan

MAX_IMAGES = 50_000  # Only the most pulled manifests are considered.
MAX_PLATFORMS = 100
IMAGES_PER_READ = 200


class RegionUnreachable(Conflict):
    """No member of the region that is to be warmed responds."""


@peer_call("warming/room")
async def store_room(services: Services, request: NoArguments) -> StoreRoom:
    """Return the room for cached blobs at the member."""
    return await asyncio.to_thread(_own_room, services.config)


def _own_room(config: Config) -> StoreRoom:
    if config.bucket:  # Nothing is evicted from a bucket.
        return StoreRoom(config.node.name, config.node.region)
    free_bytes = max(0, disk.free_bytes(config.data) - SpaceLimit.EVICTION.bytes_for(config))
    return StoreRoom(config.node.name, config.node.region, config.storage.cache_max_bytes or None, free_bytes)


@dataclass(frozen=True)
class Survey:
    """The queries for warming `region` with the pulls since a Unix time, in the region `like` or else in all."""

    config: Config
    cluster: ClusterClient
    region: str
    like: str | None
    since_ms: int

    async def pulls(self) -> PullStatistics:
        """Ask the members for their pulls."""
        everyone = await self.cluster.this_member.read_local(members)
        sources = [member for member in everyone if self.like in (None, member.region)]
        statistics = await collect_pulls(self.config, self.cluster, sources, self.since_ms)
        if not sources:
            statistics.unavailable.append(f"region {self.like} has no member, so its pull statistics are unavailable")
        return statistics

    async def plan(self, statistics: PullStatistics) -> WarmingPlan:
        """Plan the copies under the current rules. Raises RegionUnreachable."""
        read_local = self.cluster.this_member.read_local
        layout = await self.cluster.probe_layout(read_local)
        one_per_store = {member.store: member for member in layout.available if member.region == self.region}
        if not one_per_store:
            raise RegionUnreachable(f"no member of region {self.region} responds; see `meridian status`")
        rooms = {member: await self._room(member) for member in one_per_store.values()}

        images = await self._images(statistics.counts)
        digests = list({blob.digest for image in images for blob in image.blobs})
        holders: dict[Digest, ClusterMember] = {}
        for member in rooms:
            holders |= dict.fromkeys(await self._present(member, digests), member)
        return await asyncio.to_thread(plan_warming, layout, rooms, images, holders)

    async def _room(self, member: ClusterMember) -> StoreRoom:
        if member.name == self.config.node.name:
            return await asyncio.to_thread(_own_room, self.config)
        reply = await self.cluster.call(member.name, store_room, NoArguments())
        if isinstance(reply, UnreachableMember):
            raise _unreachable(reply)
        return reply

    async def _present(self, member: ClusterMember, digests: Sequence[Digest]) -> list[Digest]:
        present: list[Digest] = []
        for start in range(0, len(digests), MAX_DIGESTS):
            request = DigestsRequest(tuple(map(str, digests[start : start + MAX_DIGESTS])), include_report=False)
            (reply,) = await self.cluster.call_each([member.name], calls.blob_presence, request)
            if isinstance(reply, UnreachableMember):
                raise _unreachable(reply)
            present += map(Digest.parse, reply.present)
        return present

    async def _images(self, counts: Counter[PulledImage]) -> list[Image]:
        ranked = _most_pulled(counts)
        resolved = Counter[PulledImage]()
        for start in range(0, len(ranked), IMAGES_PER_READ):
            batch = dict(ranked[start : start + IMAGES_PER_READ])
            resolved |= await self.cluster.this_member.read_local(partial(self._platforms_in_use, batch, counts))

        ranked = _most_pulled(counts | resolved)
        images: dict[PulledImage, Image] = {}
        known_blobs: dict[Digest, ImageBlob] = {}
        for start in range(0, len(ranked), IMAGES_PER_READ):
            batch = dict(ranked[start : start + IMAGES_PER_READ])
            await self.cluster.this_member.read_local(partial(self._add_images, batch, images, known_blobs))
        return list(images.values())

    def _platforms_in_use(
        self, batch: Mapping[PulledImage, int], counts: Counter[PulledImage], txn: ReadTxn
    ) -> Counter[PulledImage]:
        """Pass the pulls of the indexes in a batch on to their entries, which a client with a cache does not request.

        The entries in use are those in `counts`, or else those that were ever pulled, or else all.
        """
        platforms = Counter[PulledImage]()
        for (pulled_name, digest), pulls in batch.items():
            _, manifest = self._find_manifest(txn, pulled_name, digest)
            entries = entries_with_pulls(txn, manifest, MAX_PLATFORMS) if manifest else {}
            pulled_lately = [entry for entry in entries if (pulled_name, entry) in counts]
            pulled_ever = [entry for entry, was_pulled in entries.items() if was_pulled]
            for entry in pulled_lately or pulled_ever or entries:
                platforms[pulled_name, entry] += pulls
        return platforms

    def _add_images(
        self,
        counts: Mapping[PulledImage, int],
        images: dict[PulledImage, Image],
        known_blobs: dict[Digest, ImageBlob],
        txn: ReadTxn,
    ) -> None:
        """Add the manifests that still exist and have blobs. An index has none."""
        scan = PolicyScan(txn.policy().policy, self.region, lambda _: False)
        for (pulled_name, digest), pulls in counts.items():
            repository, manifest = self._find_manifest(txn, pulled_name, digest)
            sizes = queries.blobs_of_manifest(txn, manifest, MAX_IMAGE_BLOBS) if manifest else []
            for blob, size_bytes in sizes:
                if blob not in known_blobs:
                    stores = frozenset(txn.blob_locations(blob))
                    known_blobs[blob] = ImageBlob(blob, size_bytes, stores, scan.requires(txn, blob))

            if sizes:
                earlier = images.get((repository, digest))
                blobs = tuple(known_blobs[blob] for blob, _ in sizes)
                images[repository, digest] = Image(repository, pulls + (earlier.pulls if earlier else 0), blobs)

    def _find_manifest(self, txn: ReadTxn, pulled_name: str, digest: str) -> tuple[str, queries.LinkedManifest | None]:
        """Return the present name of a pulled manifest's repository, and the manifest if it still exists."""
        for name in (pulled_name, *renamed_since(txn, pulled_name, self.since_ms)):
            with suppress(InvalidName):
                for manifest in queries.find_manifest(txn, RepositoryName.parse(name), Digest.parse(digest)):
                    return name, manifest
        return pulled_name, None


def _most_pulled(counts: Counter[PulledImage]) -> list[tuple[PulledImage, int]]:
    return sorted(counts.items(), key=lambda item: (-item[1], item[0]))[:MAX_IMAGES]


def _unreachable(reply: UnreachableMember) -> RegionUnreachable:
    return RegionUnreachable(f"member {reply.member} does not respond: {reply.reason}")


def summarize(region: str, statistics: PullStatistics, plan: WarmingPlan) -> WarmingPreview:
    """Return the totals of a plan, and the reasons why it leaves out pulls."""
    problems = sorted(statistics.unavailable)
    warnings = sorted(statistics.warnings)
    if plan.beyond_disk:
        problems.append(f"region {region} has too little disk space for {format_count(plan.beyond_disk, 'image')}")
    if plan.beyond_cache:
        remarks = warnings if plan.images else problems
        remarks.append(f"storage.cache_max_bytes leaves no room for {format_count(plan.beyond_cache, 'image')}")
    if plan.denied_images:
        warnings.append(f"residency rules keep {format_count(plan.denied_images, 'image')} out of region {region}")
    if len(statistics.counts) > MAX_IMAGES:
        warnings.append(f"only the {MAX_IMAGES:,} most pulled manifests are considered")
    has_images = plan.images or plan.denied_images or plan.beyond_cache or plan.beyond_disk
    if not has_images and not statistics.unavailable:
        warnings.append("no image that still exists was pulled in that time")

    return WarmingPreview(
        region=region,
        images=plan.images,
        size_bytes=plan.size_bytes,
        missing_bytes=plan.missing_bytes,
        denied_images=plan.denied_images,
        oversize_images=plan.beyond_cache + plan.beyond_disk,
        problems=tuple(problems),
        warnings=tuple(warnings),
    )
