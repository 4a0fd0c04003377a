"""Evaluates the replication policy: which regions must store an image, and which must not.

The functions are pure, so every region reaches the same result independently from the policy and the image's metadata.

If a rule lists more regions than its `min_regions`, each repository ranks the regions by a hash of its own name
(rendezvous hashing). All images of a repository, and the layers that they share, are therefore in the same regions.
Adding or removing a region moves nothing between the other regions, and no coordination is needed.
"""

import hashlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain

from msgspec.structs import replace

from consensus.model.globs import matches
from consensus.model.policy import DurabilityRule, ManifestSelectors, ReplicationPolicy, ReplicationRule
from consensus.model.projects import project_of
from consensus.model.residency import DeniedRegions

Platforms = tuple[str, ...]  # The platforms of a rule. An empty tuple means all.


@dataclass(frozen=True, slots=True)
class RegionRequirement:
    """The requirement on one region: the matching rules, the priority, and the deadline after the push, if any."""

    rules: tuple[str, ...]
    priority: int
    deadline_seconds: int | None


@dataclass(frozen=True, slots=True)
class Placement:
    """The regions that must store a manifest's blobs, and the regions that are `denied` them.

    No region is in both. `unsatisfiable_rules` names the rules that require more regions than residency rules allow.
    """

    requirements: dict[str, RegionRequirement]
    denied: DeniedRegions
    unsatisfiable_rules: tuple[str, ...]


def place(
    policy: ReplicationPolicy,
    repository: str,
    selectors: Sequence[ManifestSelectors],
    by_platforms: Mapping[Platforms, Sequence[ManifestSelectors]] | None = None,
) -> Placement:
    """Return the placement of a manifest, given the tags and types of itself and its related manifests.

    A rule that selects an index or an image also selects its children and its referrers. For a rule with platforms,
    `by_platforms` replaces `selectors`. It has no selectors for platforms that do not select the manifest.
    """
    denied = denied_regions(policy, repository)
    requirements: dict[str, RegionRequirement] = {}
    unsatisfiable_rules = []
    for rule in rules_of(policy, repository):
        related = (by_platforms or {}).get(rule.platforms, ()) if rule.platforms else selectors
        is_excluded = bool(rule.platforms) and not related
        if is_excluded or not _rule_matches(rule, related):
            continue
        allowed = [region for region in rule.regions if region not in denied]
        if len(allowed) < (rule.min_regions or 1):
            unsatisfiable_rules.append(rule.name)
        for region in _rank_regions(repository, allowed)[: rule.min_regions]:
            requirements[region] = _merge_requirement(requirements.get(region), rule)
    return Placement(requirements, denied, tuple(unsatisfiable_rules))


def split_by_platforms(
    policy: ReplicationPolicy, repository: str, requirement: RegionRequirement
) -> dict[Platforms, RegionRequirement]:
    """Divide a requirement by the platforms of its rules, so that a priority or deadline applies only to those."""
    parts: dict[Platforms, RegionRequirement] = {}
    for rule in rules_of(policy, repository):
        if rule.name in requirement.rules:
            parts[rule.platforms] = _merge_requirement(parts.get(rule.platforms), rule)
    return parts


def rules_of(policy: ReplicationPolicy, repository: str) -> list[ReplicationRule]:
    """Return the rules whose repository patterns match the repository."""
    return policy.cluster_rules.matching(repository) + _project_rules(policy.rules_by_project, repository)


def _project_rules[R: (ReplicationRule, DurabilityRule)](by_project: Mapping[str, list[R]], repository: str) -> list[R]:
    """Return the matching rules of the repository's project. A project has too few to need an index."""
    project = project_of(repository)
    rules = by_project.get(project, []) if project else []
    return [rule for rule in rules if matches(rule.repositories, repository)]


def filters_by_manifest(rules: Sequence[ReplicationRule]) -> bool:
    """Return whether any rule without platforms filters by tag or type, and so needs all related manifests."""
    return any(rule.tags or rule.types for rule in rules if not rule.platforms)


def combines_manifests(rule: ReplicationRule) -> bool:
    """Return whether a new index or tag can make the rule match a manifest below it, without matching itself."""
    return bool(rule.types and (rule.tags or rule.platforms))


def denied_regions(policy: ReplicationPolicy, repository: str) -> DeniedRegions:
    """Return the regions that must neither store nor relay blobs on behalf of the repository."""
    return policy.denied_to(repository)


def copies_of(policy: ReplicationPolicy, repository: str, default_copies: int) -> int:
    """Return the number of regions that should store each blob of the repository, whether or not pushes wait.

    Cluster-wide rules replace the default. The rules of a project can only raise the result.
    """
    own = [rule.copies for rule in _project_rules(policy.durability_by_project, repository)]
    cluster_wide = [rule.copies for rule in policy.cluster_durability.matching(repository)]
    return max(own + (cluster_wide or [default_copies]))


def durability_of(policy: ReplicationPolicy, repository: str) -> DurabilityRule | None:
    """Return the strictest durability rule that pushes to the repository wait for, or None if there is none.

    A project's rule can raise the number of copies of a cluster-wide rule, and cannot change its deadline.
    """
    cluster_wide = cluster_durability_of(policy, repository)
    own = _strictest(_project_rules(policy.durability_by_project, repository))
    if cluster_wide is None or own is None:
        return cluster_wide or own
    if own.copies <= cluster_wide.copies:
        return cluster_wide
    return replace(own, deadline_seconds=cluster_wide.deadline_seconds)


def waits_by_default(policy: ReplicationPolicy, repository: str, default_copies: int) -> bool:
    """Return whether pushes wait for a second copy if no rule requires one. Only a cluster-wide rule prevents it."""
    rules = policy.cluster_durability.matching(repository)
    if any(rule.wait_on_push is False for rule in rules):
        return False
    return max((rule.copies for rule in rules), default=default_copies) > 1


def cluster_durability_of(policy: ReplicationPolicy, repository: str) -> DurabilityRule | None:
    """Return the strictest cluster-wide durability rule that pushes to the repository wait for, or None."""
    return _strictest(policy.cluster_durability.matching(repository))


def _strictest(rules: Sequence[DurabilityRule]) -> DurabilityRule | None:
    waiting = [rule for rule in rules if rule.wait_on_push]
    return max(waiting, key=lambda rule: (rule.copies, rule.deadline_seconds), default=None)


def likely_regions(policy: ReplicationPolicy, repository: str) -> frozenset[str]:
    """Return the regions in which a rule may require all platforms of the repository's images.

    Tags and types are ignored. A copy in one of these regions is unlikely to be wasted.
    """
    return _chosen_regions(policy, repository, [rule for rule in rules_of(policy, repository) if not rule.platforms])


def filtered_regions(policy: ReplicationPolicy, repository: str) -> frozenset[str]:
    """Return the regions in which rules require only some platforms of the repository's images.

    Copies for durability cover all platforms, so they go to these regions only if too few others are available.
    """
    rules = [rule for rule in rules_of(policy, repository) if rule.platforms]
    if not rules:
        return frozenset()
    return _chosen_regions(policy, repository, rules) - likely_regions(policy, repository)


def _chosen_regions(policy: ReplicationPolicy, repository: str, rules: Iterable[ReplicationRule]) -> frozenset[str]:
    denied = denied_regions(policy, repository)
    chosen = []
    for rule in rules:
        allowed = [region for region in rule.regions if region not in denied]
        chosen += _rank_regions(repository, allowed)[: rule.min_regions]
    return frozenset(chosen)


def prefetch_rule(policy: ReplicationPolicy, repository: str, region: str) -> ReplicationRule | None:
    """Return the first rule that enables the prefetching of the repository's images in the region, or None."""
    rules = policy.cluster_prefetch.matching(repository) + _project_rules(policy.prefetch_by_project, repository)
    return next((rule for rule in rules if not rule.regions or region in rule.regions), None)


def allows_prefetch(policy: ReplicationPolicy, repository: str, region: str) -> bool:
    """Return whether the policy allows the region to prefetch the repository's images."""
    is_enabled = prefetch_rule(policy, repository, region) is not None
    return is_enabled and region not in denied_regions(policy, repository)


def _rule_matches(rule: ReplicationRule, selectors: Sequence[ManifestSelectors]) -> bool:
    """Return whether the rule's tag and type filters match, each on the image or on any manifest related to it."""
    tags = chain.from_iterable(selector.tags for selector in selectors)
    if rule.tags and not any(matches(rule.tags, tag) for tag in tags):
        return False

    types = chain.from_iterable(selector.types for selector in selectors)
    return not rule.types or any(matches(rule.types, type_name) for type_name in types)


def _merge_requirement(requirement: RegionRequirement | None, rule: ReplicationRule) -> RegionRequirement:
    if requirement is None:
        return RegionRequirement((rule.name,), rule.priority, rule.deadline_seconds)
    deadlines = [deadline for deadline in (requirement.deadline_seconds, rule.deadline_seconds) if deadline is not None]
    return RegionRequirement(
        rules=(*requirement.rules, rule.name),
        priority=max(requirement.priority, rule.priority),
        deadline_seconds=min(deadlines, default=None),
    )


def _rank_regions(repository: str, regions: Sequence[str]) -> list[str]:
    return sorted(regions, key=lambda region: hashlib.sha256(f"{repository} {region}".encode()).digest())
