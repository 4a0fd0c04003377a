"""The tags that a change would replicate to more regions, and the repositories whose pushes it would make fail."""

from __future__ import annotations

from collections.abc import Sequence

from consensus.model.names import Digest, RepositoryName
from consensus.model.policy import POLICY_KINDS, ManifestSelectors, ReplicationPolicy
from consensus.state.read.catalog import ListedRepository
from node.cluster.roles import limited_regions
from node.resources.comparison import Comparison, Effect, ImpactCheck
from replication.placement import rules

MAX_RELATED = 100

_COPIED = Effect("copy", "replication would copy {} to more regions, unless they have the layers already")
_REFUSED = Effect("restrict", "pushes to {} would be refused")


def _compare(comparison: Comparison) -> None:
    before = comparison.before.policy().policy
    after = comparison.after.policy().policy
    regions = comparison.regions - limited_regions(comparison.before)
    for repository in comparison.repositories():
        name = repository.name
        if _lacks_regions(after, name, regions) and not _lacks_regions(before, name, regions):
            reason = "a DurabilityRule needs more regions than are eligible"
            comparison.add(_REFUSED, name, [reason], unit="repository")

        old_rules = rules.rules_of(before, name)
        has_new_rule = any(rule not in old_rules for rule in rules.rules_of(after, name))
        if has_new_rule or rules.denied_regions(before, name) != rules.denied_regions(after, name):
            _count_copies(comparison, repository, before, after)


def _lacks_regions(policy: ReplicationPolicy, repository: str, regions: frozenset[str]) -> bool:
    durability = rules.durability_of(policy, repository)
    excluded = rules.denied_regions(policy, repository)
    return durability is not None and durability.copies > sum(region not in excluded for region in regions)


def _count_copies(
    comparison: Comparison, repository: ListedRepository, before: ReplicationPolicy, after: ReplicationPolicy
) -> None:
    name = repository.name

    def reasons_for(selectors: Sequence[ManifestSelectors]) -> list[str]:
        old = _targets(before, name, selectors)
        return [
            f"required in {region}" + (f", if it has {' or '.join(platforms)}" if platforms else "")
            for region, platforms in sorted(_targets(after, name, selectors) - old)
            if region in comparison.regions and (region, ()) not in old
        ]

    all_rules = [*rules.rules_of(before, name), *rules.rules_of(after, name)]
    if not any(rule.tags or rule.types for rule in all_rules):
        comparison.add_repository(_COPIED, repository, reasons_for([ManifestSelectors((), ())]))
        return

    for tag in comparison.tags(repository):
        related = comparison.before.related_manifests(RepositoryName(name), Digest.from_bytes(tag.digest), MAX_RELATED)
        comparison.add(_COPIED, f"{name}:{tag.name}", reasons_for(related))


def _targets(
    policy: ReplicationPolicy, repository: str, selectors: Sequence[ManifestSelectors]
) -> set[tuple[str, rules.Platforms]]:
    """Return the regions that must store an image, each with the platforms that it needs."""
    by_platforms = {rule.platforms: selectors for rule in rules.rules_of(policy, repository)}
    requirements = rules.place(policy, repository, selectors, by_platforms).requirements
    return {
        (region, platforms)
        for region, requirement in requirements.items()
        for platforms in rules.split_by_platforms(policy, repository, requirement)
    }


CHECK = ImpactCheck("replication", tuple(POLICY_KINDS), _compare)
