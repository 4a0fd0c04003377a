"""Decides whether a blob needs another copy, and which member should store it. Does no I/O."""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Annotated, NamedTuple

import msgspec
from msgspec import Meta

from consensus.model.globs import matches
from consensus.model.members import MEMBERSHIP_VERSION, Membership
from consensus.model.names import Digest
from consensus.model.policy import MAX_REGIONS, MAX_RULES, ReplicationPolicy, Repositories
from consensus.model.spec import ResourceSpec
from consensus.state.view import ResourceRows
from node.resources.kinds import ResourceKind
from replication.placement.rules import durability_of, likely_regions, non_quorum_regions


class CopyRule(ResourceSpec, frozen=True, kw_only=True):
    """A rule that keeps the blobs of `repositories` in `copies` regions, by copying them in the background.

    With `copies: 1`, blobs stay in the region of their push. If several rules match, the one with the most copies
    applies. If none matches, the setting `cluster.default_copies` applies. Copies that exist are never deleted.
    """

    repositories: Repositories
    copies: Annotated[int, Meta(ge=1, le=MAX_REGIONS)]


COPY_RULE = ResourceKind("CopyRule", CopyRule, since=MEMBERSHIP_VERSION, max_count=MAX_RULES)


def decode_rules(rows: ResourceRows) -> tuple[CopyRule, ...]:
    """Decode the stored copy rules."""
    return tuple(msgspec.json.decode(spec, type=CopyRule) for _, _, spec in rows)


class Blob(NamedTuple):
    """A blob with its row id, its recorded stores, and some of the repositories that contain it."""

    id: int
    digest: Digest
    size_bytes: int
    stores: frozenset[str]
    repositories: tuple[str, ...]


class Holder(NamedTuple):
    """A member and its store. `store` is empty if the member has never reported it."""

    name: str
    region: str
    store: str
    reachable: bool = True
    leaving: bool = False


@dataclass(frozen=True)
class Layout:
    """The members with their stores, and the rules.

    `former` maps the stores of former members to their names. `drained` has the names of the drained regions.
    """

    holders: tuple[Holder, ...]
    former: Mapping[str, str] = field(default_factory=dict)
    policy: ReplicationPolicy = field(default_factory=ReplicationPolicy)
    rules: tuple[CopyRule, ...] = ()
    default_copies: int = 2
    drained: frozenset[str] = frozenset()

    @cached_property
    def available(self) -> tuple[Holder, ...]:
        """The members that can take copies."""
        return tuple(each for each in self.holders if each.reachable and not each.leaving)

    def holders_of(self, stores: Collection[str]) -> list[Holder]:
        """Return the members that use one of the stores."""
        return [each for each in self.holders if each.store in stores]

    def is_readable(self, stores: Collection[str]) -> bool:
        """Return whether a reachable member uses one of the stores."""
        return any(each.reachable for each in self.holders_of(stores))

    def is_lost(self, stores: Collection[str]) -> bool:
        """Return whether it is certain that no member uses any of the stores."""
        is_known = all(each.store for each in self.holders) or all(store in self.former for store in stores)
        return is_known and not self.holders_of(stores)

    def depends_on(self, name: str, stores: Collection[str]) -> bool:
        """Return whether the member uses one of the stores, and no other reachable member that stays does."""
        others = (each for each in self.available if each.name != name)
        is_held = any(each.name == name for each in self.holders_of(stores))
        return is_held and not any(each.store in stores for each in others)

    def drained_sources(self, stores: Collection[str]) -> set[str]:
        """Return the drained regions that use one of the stores, unless an available member of another region does."""
        if not self.drained or any(each.store in stores and each.region not in self.drained for each in self.available):
            return set()
        return {each.region for each in self.holders_of(stores)} & self.drained

    def may_need_copy(self, stores: Collection[str]) -> bool:
        """Return whether a blob in these stores needs another copy in some repository."""
        rules = [*(rule.copies for rule in self.rules), self.default_copies]
        rules += [rule.copies for rule in self.policy.durability] if self._has_departure(stores) else []
        return bool(self._candidates(stores, max(rules)))

    def targets(self, blob: Blob) -> list[tuple[Holder, str]]:
        """Return the members that could store the blob's next copy, best first, or nothing if it needs none.

        Each comes with a repository that allows the copy. Drained regions come last, and regions in which the policy
        places that repository first. Otherwise a hash of the repository decides, so that an image stays together.
        """
        for repository in blob.repositories:
            excluded = non_quorum_regions(self.policy, repository)
            likely = likely_regions(self.policy, repository)
            candidates = self._candidates(blob.stores, self._copies(repository, blob.stores))
            ranked = sorted(
                (each.region not in likely, hashlib.sha256(f"{repository} {each.name}".encode()).digest(), each)
                for each in candidates
                if each.region not in excluded
            )
            if ranked:
                ranked.sort(key=lambda item: item[2].region in self.drained)
                return [(each, repository) for _, _, each in ranked]
        return []

    def with_leaving(self, name: str) -> Layout:
        """Return the layout in which a member is leaving."""
        holders = (each._replace(leaving=each.leaving or each.name == name) for each in self.holders)
        return replace(self, holders=tuple(holders))

    def removal_refusal(self, name: str, membership: Membership, blobs: Iterable[Blob]) -> str:
        """Return why a leaving member cannot be removed, or "" if it can. `blobs` are those that depend on it."""
        (member,) = (each for each in self.holders if each.name == name)
        voters = {each.name for each in membership.voters}
        remaining = [each for each in self.holders if each.name in voters and each != member]
        if not remaining:
            return "it is the only voter. Promote another member first"
        if sum(each.reachable for each in remaining) < membership.needed_voters(len(remaining)):
            names = ", ".join(each.name for each in remaining if not each.reachable)
            return f"the other voters would have no quorum without {names}, which cannot be reached"
        advice = "Start it, or declare it lost with --force"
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
                    f"it has {subject}, and residency or pull-only rules exclude every other reachable member. "
                    "Add a member in an allowed region, or change the rules"
                )
        return ""

    def _copies(self, repository: str, stores: Collection[str]) -> int:
        matching = (rule.copies for rule in self.rules if matches(rule.repositories, repository))
        durability = durability_of(self.policy, repository) if self._has_departure(stores) else None
        return max(max(matching, default=self.default_copies), durability.copies if durability else 1)

    def _has_departure(self, stores: Collection[str]) -> bool:
        return bool({*stores} - {each.store for each in self.holders if not each.leaving})

    def _candidates(self, stores: Collection[str], copies: int) -> list[Holder]:
        # The copies of an unreachable member count, so that a restart does not copy its whole store.
        holders = self.holders_of(stores)
        regions = {each.region for each in holders if not each.leaving}
        if any(each.leaving and self.depends_on(each.name, stores) for each in holders):
            return list(self.available)
        others = (each for each in self.available if each.region not in regions and each.store not in stores)
        if len(regions) < copies:
            return list(others)
        return [each for each in others if each.region not in self.drained] if self.drained_sources(stores) else []
