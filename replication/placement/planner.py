"""Decides which stores should have a blob, and why. Does no I/O.

`plan_copies` makes that decision for pushes, background copies, drains, removals and residency rules alike.
"""

import hashlib
import math
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from functools import cached_property
from typing import NamedTuple

from consensus.model.names import Digest
from consensus.model.policy import ReplicationPolicy
from consensus.model.projects import NO_PROJECT
from replication.peers.directory import DISTANT_SECONDS
from replication.placement.rules import copies_of, denied_regions, filtered_regions, likely_regions

SAFE_COPIES = 2  # This many copies survive any one failure.

RoundTrips = Mapping[str, float]  # The seconds from one member to the others, by their names.


class Blob(NamedTuple):
    """A blob with its row id, its recorded stores, and some of the repositories that contain it."""

    id: int
    digest: Digest
    size_bytes: int
    stores: frozenset[str]
    repositories: tuple[str, ...]


class ClusterMember(NamedTuple):
    """A member and its store. `store` is empty until the member has published it. Members may share a store.

    A member that is not a full region gets no copies. Its blobs can be read, but do not count as copies.
    """

    name: str
    region: str
    store: str
    reachable: bool = True
    leaving: bool = False
    is_full_region: bool = True


class Exclusion(StrEnum):
    """The reason why a member's copy of a blob does not count."""

    DENIED = "a residency rule denies the repository's blobs in this region"
    LIMITED_ROLE = "the member is an edge or a witness, so its copies do not count"
    LEAVING = "the member is being removed"
    ABANDONED = "the member's store has been unreachable for an hour"


class CopyPlan(NamedTuple):
    """The decision about one blob. Any store that is not named here may only cache it.

    Attributes:
        wanted: The number of copies that the rules and settings ask for.
        kept: The recorded stores that count as those copies, best first.
        surplus: The other recorded stores that could count.
        excluded: The recorded stores that do not count, each with the reason.
        targets: The members that could store the next copy, best first. It is empty if none is needed or possible.
    """

    wanted: int
    kept: tuple[str, ...]
    surplus: tuple[str, ...]
    excluded: Mapping[str, Exclusion]
    targets: tuple[ClusterMember, ...]


@dataclass(frozen=True)
class Layout:
    """The members with their stores, and the rules.

    Attributes:
        former: The stores of former members, each with the member's name.
        drained: The names of the drained regions.
        abandoned: The stores that have been unreachable for so long that their copies no longer count.
        round_trips: The measurements of each member. They only rank targets, so they make no two layouts differ.
    """

    members: tuple[ClusterMember, ...]
    former: Mapping[str, str] = field(default_factory=dict)
    policy: ReplicationPolicy = field(default_factory=ReplicationPolicy)
    default_copies: int = 2
    drained: frozenset[str] = frozenset()
    abandoned: frozenset[str] = frozenset()
    round_trips: Mapping[str, RoundTrips] = field(default_factory=dict, compare=False)

    @cached_property
    def staying(self) -> tuple[ClusterMember, ...]:
        """The members whose blobs count as copies, unless a residency rule denies them."""
        return tuple(member for member in self.members if self.exclusion(member, ()) is None)

    @cached_property
    def available(self) -> tuple[ClusterMember, ...]:
        """The members that can take copies."""
        return tuple(member for member in self.staying if member.reachable and member.store)

    @cached_property
    def without_project_rules(self) -> Layout:
        """The layout with only cluster-wide rules."""
        return replace(self, policy=self.policy.for_project(NO_PROJECT))

    def with_leaving(self, name: str) -> Layout:
        """Return the layout in which a member is leaving."""
        members = (member._replace(leaving=member.leaving or member.name == name) for member in self.members)
        return replace(self, members=tuple(members))

    def member(self, name: str) -> ClusterMember | None:
        """Return the member with this name, or None."""
        return next((member for member in self.members if member.name == name), None)

    def names_of(self, stores: Collection[str]) -> set[str]:
        """Return the members that use the stores or, if none does, those that did. A name can be in use again."""
        current = {member.name for member in self.members_using(stores)}
        return current or {name for store, name in self.former.items() if store in stores}

    def members_using(self, stores: Collection[str]) -> list[ClusterMember]:
        """Return the members that use one of the stores."""
        return [member for member in self.members if member.store in stores]

    def exclusion(self, member: ClusterMember, repositories: Collection[str]) -> Exclusion | None:
        """Return why the member's copy of a blob in these repositories does not count, or None if it does."""
        if repositories and all(member.region in denied_regions(self.policy, name) for name in repositories):
            return Exclusion.DENIED
        if not member.is_full_region:
            return Exclusion.LIMITED_ROLE
        if member.leaving:
            return Exclusion.LEAVING
        return Exclusion.ABANDONED if member.store in self.abandoned else None

    def counted_stores(self, stores: frozenset[str]) -> frozenset[str]:
        """Return those of a blob's stores that full regions use, or else those that other members use."""
        users = self.members_using(stores)
        full_regions = [member for member in users if member.is_full_region]
        return frozenset(member.store for member in full_regions or users)

    def is_readable(self, stores: Collection[str]) -> bool:
        """Return whether a reachable member uses one of the stores."""
        return any(member.reachable for member in self.members_using(stores))

    def is_lost(self, stores: Collection[str]) -> bool:
        """Return whether it is certain that no member uses any of the stores."""
        is_known = all(member.store for member in self.members) or all(store in self.former for store in stores)
        return is_known and not self.members_using(stores)

    def depends_on(self, name: str, stores: Collection[str]) -> bool:
        """Return whether the member uses one of the stores, and no other reachable member that stays does."""
        others = (member for member in self.available if member.name != name)
        is_used = any(member.name == name for member in self.members_using(stores))
        return is_used and not any(member.store in stores for member in others)

    def drained_sources(self, stores: Collection[str]) -> set[str]:
        """Return the drained regions that use one of the stores, unless an available member of another region does."""
        if not self.drained:
            return set()
        if any(member.store in stores and member.region not in self.drained for member in self.available):
            return set()
        return {member.region for member in self.members_using(stores)} & self.drained

    def may_need_copy(self, stores: Collection[str]) -> bool:
        """Return whether a blob in these stores needs another copy in some repository that all of them may store."""
        counted = [member for member in self.staying if member.store in stores]
        return bool(_candidates(self, stores, counted, self._max_copies))

    def projects_needing_copy(self, stores: Collection[str]) -> list[str]:
        """Return the projects whose own rules may need another copy of a blob in these stores."""
        regions = {member.region for member in self.staying if member.store in stores}
        by_project = self.policy.durability_by_project
        return [project for project, rules in by_project.items() if any(rule.copies > len(regions) for rule in rules)]

    @cached_property
    def _max_copies(self) -> int:
        rules = (*self.policy.durability, *self.policy.project_durability)
        return max([self.default_copies, *(rule.copies for rule in rules)])


def plan_copies(layout: Layout, stores: Collection[str], repositories: Collection[str]) -> CopyPlan:
    """Decide which stores should have a blob that the log records in `stores`, and that `repositories` contain.

    The copies go to distinct regions. Where too few regions can take one, they go to distinct stores of one region.
    The copy of an unreachable member counts until its store is abandoned, so that a restart does not copy that store.
    """
    counted = []
    excluded = {}
    for member in layout.members_using(stores):
        if exclusion := layout.exclusion(member, repositories):
            excluded[member.store] = exclusion
        else:
            counted.append(member)

    wanted = 1
    targets: list[ClusterMember] = []
    for repository in repositories:
        copies = copies_of(layout.policy, repository, layout.default_copies)
        wanted = max(wanted, copies)
        if not targets:
            denied = denied_regions(layout.policy, repository)
            allowed = [member for member in _candidates(layout, stores, counted, copies) if member.region not in denied]
            targets = rank_members(layout, allowed, repository, stores)

    ranked = rank_members(layout, counted, min(repositories, default=""), ())
    ranked.sort(key=lambda member: member.region in layout.drained)  # An outage must not make a drain's copy surplus.
    best_first = _one_region_after_another(ranked)
    excluded = {store: exclusion for store, exclusion in excluded.items() if store not in best_first}
    return CopyPlan(wanted, tuple(best_first[:wanted]), tuple(best_first[wanted:]), excluded, tuple(targets))


def rank_members(
    layout: Layout, members: Iterable[ClusterMember], repository: str, stores: Collection[str]
) -> list[ClusterMember]:
    """Sort members by how well they suit the next copy of a blob in `stores`.

    Reachable members in a region without a copy come first, and drained regions last among those. Regions in which the
    policy places the repository precede the others, and regions that want only some platforms follow them. Then the
    distance decides, and finally a hash of the repository, so that an image stays together.
    """
    members = list(members)
    if len(members) < 2:
        return members

    sources = layout.members_using(stores)
    covered = {source.region for source in sources if source in layout.staying}
    likely = likely_regions(layout.policy, repository)
    filtered = filtered_regions(layout.policy, repository)

    def rank(member: ClusterMember) -> tuple[tuple[bool, ...], int, bytes]:
        region = member.region
        drawbacks = (not member.reachable, region in covered, region in layout.drained, region in filtered)
        round_trips = [layout.round_trips.get(source.name, {}).get(member.name, 0.0) for source in sources]
        tie_breaker = hashlib.sha256(f"{repository} {member.name}".encode()).digest()
        return (*drawbacks, region not in likely), _distance(min(round_trips, default=0.0)), tie_breaker

    return sorted(members, key=rank)


def _distance(round_trip_seconds: float) -> int:
    """Round a round trip to steps of about 40%, so that a push and the leader choose the same member despite jitter."""
    if round_trip_seconds < DISTANT_SECONDS:
        return 0
    return 1 + int(2 * math.log2(round_trip_seconds / DISTANT_SECONDS))


def _one_region_after_another(members: list[ClusterMember]) -> list[str]:
    """Return the members' stores: the first of each region, and then the others."""
    first_of_region: dict[str, str] = {}
    for member in members:
        first_of_region.setdefault(member.region, member.store)
    return list(dict.fromkeys([*first_of_region.values(), *(member.store for member in members)]))


def _candidates(
    layout: Layout, stores: Collection[str], counted: Collection[ClusterMember], copies: int
) -> list[ClusterMember]:
    """Return the members at which another copy would help, given those whose copies count."""
    without_copy = [member for member in layout.available if member.store not in stores]
    leaving = (member for member in layout.members_using(stores) if member.leaving)
    if any(layout.depends_on(member.name, stores) for member in leaving):
        return without_copy
    if len({member.store for member in counted}) < copies:
        return without_copy

    regions = {member.region for member in counted}
    in_other_regions = [member for member in without_copy if member.region not in regions]
    if len(regions) < copies:
        return in_other_regions
    if layout.drained_sources(stores) or regions <= layout.drained:  # A denied region is no source either.
        return [member for member in in_other_regions if member.region not in layout.drained]
    return []
