"""Decides whether a blob needs another copy, and which member should store it. Does no I/O."""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import NamedTuple

from consensus.model.members import Membership
from consensus.model.names import Digest
from consensus.model.policy import ReplicationPolicy
from consensus.model.projects import NO_PROJECT
from replication.placement.rules import copies_of, denied_regions, filtered_regions, likely_regions


class Blob(NamedTuple):
    """A blob with its row id, its recorded stores, and some of the repositories that contain it."""

    id: int
    digest: Digest
    size_bytes: int
    stores: frozenset[str]
    repositories: tuple[str, ...]


class Holder(NamedTuple):
    """A member and its store. `store` is empty if the member has never reported it.

    A member that is not a full region gets no copies. Its blobs can be read, but do not count as copies.
    """

    name: str
    region: str
    store: str
    reachable: bool = True
    leaving: bool = False
    is_full_region: bool = True


@dataclass(frozen=True)
class Layout:
    """The members with their stores, and the rules.

    `former` maps the stores of former members to their names. `drained` has the names of the drained regions.
    """

    holders: tuple[Holder, ...]
    former: Mapping[str, str] = field(default_factory=dict)
    policy: ReplicationPolicy = field(default_factory=ReplicationPolicy)
    default_copies: int = 2
    drained: frozenset[str] = frozenset()

    @cached_property
    def staying(self) -> tuple[Holder, ...]:
        """The members whose blobs count as copies."""
        return tuple(holder for holder in self.holders if holder.is_full_region and not holder.leaving)

    @cached_property
    def available(self) -> tuple[Holder, ...]:
        """The members that can take copies."""
        return tuple(holder for holder in self.staying if holder.reachable)

    @cached_property
    def without_project_rules(self) -> Layout:
        """The layout with only cluster-wide rules."""
        return replace(self, policy=self.policy.for_project(NO_PROJECT))

    def holders_of(self, stores: Collection[str]) -> list[Holder]:
        """Return the members that use one of the stores."""
        return [holder for holder in self.holders if holder.store in stores]

    def counted_stores(self, stores: frozenset[str]) -> frozenset[str]:
        """Return those of a blob's stores that full regions use, or else those that other members use."""
        holders = self.holders_of(stores)
        full_regions = [holder for holder in holders if holder.is_full_region]
        return frozenset(holder.store for holder in full_regions or holders)

    def is_readable(self, stores: Collection[str]) -> bool:
        """Return whether a reachable member uses one of the stores."""
        return any(holder.reachable for holder in self.holders_of(stores))

    def is_lost(self, stores: Collection[str]) -> bool:
        """Return whether it is certain that no member uses any of the stores."""
        is_known = all(holder.store for holder in self.holders) or all(store in self.former for store in stores)
        return is_known and not self.holders_of(stores)

    def depends_on(self, name: str, stores: Collection[str]) -> bool:
        """Return whether the member uses one of the stores, and no other reachable member that stays does."""
        others = (holder for holder in self.available if holder.name != name)
        is_held = any(holder.name == name for holder in self.holders_of(stores))
        return is_held and not any(holder.store in stores for holder in others)

    def drained_sources(self, stores: Collection[str]) -> set[str]:
        """Return the drained regions that use one of the stores, unless an available member of another region does."""
        if not self.drained:
            return set()
        if any(holder.store in stores and holder.region not in self.drained for holder in self.available):
            return set()
        return {holder.region for holder in self.holders_of(stores)} & self.drained

    def may_need_copy(self, stores: Collection[str]) -> bool:
        """Return whether a blob in these stores needs another copy in some repository."""
        return bool(self._candidates(stores, self._max_copies))

    def projects_needing_copy(self, stores: Collection[str]) -> list[str]:
        """Return the projects whose own rules may need another copy of a blob in these stores."""
        regions = self._staying_regions(stores)
        by_project = self.policy.durability_by_project
        return [project for project, rules in by_project.items() if any(rule.copies > len(regions) for rule in rules)]

    def targets(self, blob: Blob) -> list[Holder]:
        """Return the members that could store the blob's next copy, best first, or nothing if it needs none.

        Drained regions come last, and regions in which the policy places the repository first. Regions that want
        only some platforms come just before the drained ones. Otherwise a hash of the repository decides, so that an
        image stays together.
        """
        for repository in blob.repositories:
            excluded = denied_regions(self.policy, repository)
            candidates = self._candidates(blob.stores, copies_of(self.policy, repository, self.default_copies))
            allowed = [holder for holder in candidates if holder.region not in excluded]
            if allowed:
                return self._best_first(allowed, repository)
        return []

    def with_leaving(self, name: str) -> Layout:
        """Return the layout in which a member is leaving."""
        holders = (holder._replace(leaving=holder.leaving or holder.name == name) for holder in self.holders)
        return replace(self, holders=tuple(holders))

    def removal_refusal(self, name: str, membership: Membership, blobs: Iterable[Blob]) -> str:
        """Return why a leaving member cannot be removed, or "" if it can. `blobs` are those that depend on it."""
        (member,) = (holder for holder in self.holders if holder.name == name)
        voters = {voter.name for voter in membership.voters}
        remaining = [holder for holder in self.holders if holder.name in voters and holder != member]
        if not remaining:
            return "it is the only voter. Promote another member first"
        if sum(holder.reachable for holder in remaining) < membership.needed_voters(len(remaining)):
            names = ", ".join(holder.name for holder in remaining if not holder.reachable)
            return f"the other voters would have no quorum without {names}, which cannot be reached"

        advice = "Start it, or run `meridian doctor`. If it is gone, see docs/how-to/recover-a-cluster.md"
        if not member.store:
            return f"it is unreachable, and its blobs are unknown. {advice}"
        for blob in blobs:
            subject = f"the last reachable copy of {blob.repositories[0]}@{blob.digest}"
            if not self.is_readable(blob.stores):
                return (
                    f"it is unreachable, and no other member can supply {blob.repositories[0]}@{blob.digest}. {advice}"
                )
            if self.depends_on(name, blob.stores) and not self.targets(blob):
                return (
                    f"it has {subject}, and no other reachable voter or learner may store it. "
                    "Add one in a region that the residency rules allow, or change the rules"
                )
        return ""

    @cached_property
    def _max_copies(self) -> int:
        rules = (*self.policy.durability, *self.policy.project_durability)
        return max([self.default_copies, *(rule.copies for rule in rules)])

    def _best_first(self, holders: Iterable[Holder], repository: str) -> list[Holder]:
        likely = likely_regions(self.policy, repository)
        filtered = filtered_regions(self.policy, repository)

        def rank(holder: Holder) -> tuple[bool, bool, bool, bytes]:
            tie_breaker = hashlib.sha256(f"{repository} {holder.name}".encode()).digest()
            return holder.region in self.drained, holder.region in filtered, holder.region not in likely, tie_breaker

        return sorted(holders, key=rank)

    def _staying_regions(self, stores: Collection[str]) -> set[str]:
        # The copies of an unreachable member count, so that a restart does not copy its whole store.
        return {holder.region for holder in self.staying if holder.store in stores}

    def _candidates(self, stores: Collection[str], copies: int) -> list[Holder]:
        holders = self.holders_of(stores)
        if any(holder.leaving and self.depends_on(holder.name, stores) for holder in holders):
            return list(self.available)

        regions = self._staying_regions(stores)
        others = [holder for holder in self.available if holder.region not in regions and holder.store not in stores]
        if len(regions) < copies:
            return others
        if self.drained_sources(stores):
            return [holder for holder in others if holder.region not in self.drained]
        return []
