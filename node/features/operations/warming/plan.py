"""Decides which blobs warming copies to which member of a region, and in which order. Does no I/O."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from consensus.model.names import Digest
from node.schemas.base import Schema
from replication.placement.eviction import LOW_WATERMARK
from replication.placement.planner import ClusterMember, Exclusion, Layout, rank_members


class ImageBlob(NamedTuple):
    """A blob with its recorded stores. `is_required` means that a replication rule requires it in the region."""

    digest: Digest
    size_bytes: int
    stores: frozenset[str]
    is_required: bool = False


class Image(NamedTuple):
    """A manifest that was pulled, with the blobs that it references itself."""

    repository: str
    pulls: int
    blobs: tuple[ImageBlob, ...]


class StoreRoom(Schema, frozen=True):
    """A member's limit for cached blobs, and the bytes that it can add before it evicts some. None is no limit."""

    member: str
    region: str
    cache_max_bytes: int | None = None
    free_bytes: int | None = None


class Copy(NamedTuple):
    """A blob that a member should fetch for a repository."""

    member: ClusterMember
    repository: str
    blob: ImageBlob


@dataclass
class WarmingPlan:
    """The copies that are missing, most used first, and the blobs that each member has already.

    The last three fields count the images that are left out: for residency, for the cache's limit, and for disk space.
    """

    copies: list[Copy] = field(default_factory=list)
    present: list[Copy] = field(default_factory=list)
    images: int = 0
    denied_images: int = 0
    beyond_cache: int = 0
    beyond_disk: int = 0

    @property
    def missing_bytes(self) -> int:
        """The size of the missing blobs."""
        return sum(copy.blob.size_bytes for copy in self.copies)

    @property
    def size_bytes(self) -> int:
        """The size of all blobs."""
        return self.missing_bytes + sum(copy.blob.size_bytes for copy in self.present)


def is_denied(layout: Layout, member: ClusterMember, repository: str) -> bool:
    """Return whether residency rules keep a repository's blobs from a member."""
    return layout.exclusion(member, [repository]) is Exclusion.DENIED


def plan_warming(
    layout: Layout,
    rooms: Mapping[ClusterMember, StoreRoom],
    images: Iterable[Image],
    holders: Mapping[Digest, ClusterMember],
) -> WarmingPlan:
    """Plan one copy in a region of each blob of the images, as far as there is room for whole images.

    `rooms` has one member for each of the region's stores, and `holders` the blobs that they have. One copy is enough,
    because the members of a region fetch from each other.
    """
    plan = WarmingPlan()
    planned = set[Digest]()
    usage = _Usage(rooms)
    for image in sorted(images, key=lambda image: -image.pulls):
        allowed = [member for member in rooms if not is_denied(layout, member, image.repository)]
        if not allowed:
            plan.denied_images += 1
            continue

        blobs = [blob for blob in image.blobs if blob.digest not in planned]
        present = [Copy(holders[blob.digest], image.repository, blob) for blob in blobs if blob.digest in holders]
        missing = [blob for blob in blobs if blob.digest not in holders]
        options = [
            [Copy(member, image.repository, blob) for blob in missing]
            for member in rank_members(layout, allowed, image.repository, ())
        ]
        within_cache = [copies for copies in options if usage.fits_cache([*present, *copies])]
        within_disk = [copies for copies in within_cache if usage.fits_disk(copies)]
        if not within_cache:
            plan.beyond_cache += 1
        elif not within_disk:
            plan.beyond_disk += 1
        else:
            usage.add(present, within_disk[0])
            planned.update(blob.digest for blob in blobs)
            plan.images += 1
            plan.present += present
            plan.copies += within_disk[0]

    # A blob whose stores are all unreachable must not hold up the others. Another cache may still have it.
    plan.copies.sort(key=lambda copy: not layout.is_readable(copy.blob.stores))
    return plan


class _Usage:
    """The room that the planned images take at each member."""

    def __init__(self, rooms: Mapping[ClusterMember, StoreRoom]) -> None:
        self._rooms = rooms
        self._cached = Counter[ClusterMember]()
        self._added = Counter[ClusterMember]()

    def fits_cache(self, copies: Sequence[Copy]) -> bool:
        """Return whether the blobs survive an eviction, which goes below the limit and starts with the oldest."""
        return all(
            self._cached[member] + size_bytes <= LOW_WATERMARK * (self._rooms[member].cache_max_bytes or math.inf)
            for member, size_bytes in _bytes_by_member(_cached(copies)).items()
        )

    def fits_disk(self, copies: Sequence[Copy]) -> bool:
        for member, size_bytes in _bytes_by_member(copies).items():
            free_bytes = self._rooms[member].free_bytes
            if free_bytes is not None and self._added[member] + size_bytes > free_bytes:
                return False
        return True

    def add(self, present: Sequence[Copy], missing: Sequence[Copy]) -> None:
        self._cached.update(_bytes_by_member(_cached([*present, *missing])))
        self._added.update(_bytes_by_member(missing))


def _cached(copies: Iterable[Copy]) -> list[Copy]:
    return [copy for copy in copies if not copy.blob.is_required and copy.member.store not in copy.blob.stores]


def _bytes_by_member(copies: Collection[Copy]) -> Counter[ClusterMember]:
    sizes = Counter[ClusterMember]()
    for copy in copies:
        sizes[copy.member] += copy.blob.size_bytes
    return sizes
