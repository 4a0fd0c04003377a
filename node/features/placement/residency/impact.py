"""The images that a change to the residency rules would block in a region, or allow there."""

from __future__ import annotations

from functools import cache, partial

from consensus.model.policy import RESIDENCY_KIND
from consensus.state.read.catalog import ListedRepository
from node.access import Action
from node.features.placement.copies.queries import repository_names
from node.features.placement.residency.queries import shared_blobs
from node.registry.checks import is_region_allowed
from node.resources.comparison import Comparison, Effect, ImpactCheck
from replication.placement.rules import denied_regions

_BLOCKED = Effect("block", "residency rules would block {} in at least one region")
_REMOVED = Effect(
    "remove",
    "denied regions would delete their copies of {}, once an allowed region has them, "
    "except for layers that are also in a repository that is allowed there",
)
_SHARED = Effect("warn", "denied regions could still store and serve layers of {}, which other repositories share")
_ADMITTED = Effect("expose", "more regions could store and serve {}")


def _compare(comparison: Comparison) -> None:
    before = comparison.before.policy().policy
    after = comparison.after.policy().policy
    newly_denied = {}
    for repository in comparison.repositories():
        old = {region for region in comparison.regions if is_region_allowed(before, repository.name, region)}
        new = {region for region in comparison.regions if is_region_allowed(after, repository.name, region)}
        denials = [f"denied in {region}" for region in sorted(old - new)]
        if new and denials:
            comparison.add_repository(_BLOCKED, repository, denials)
            newly_denied[repository] = old - new
        elif denials:  # The last copy is never deleted.
            comparison.add_repository(_BLOCKED, repository, ["denied in every region"])
        comparison.add_repository(_ADMITTED, repository, [f"allowed in {region}" for region in sorted(new - old)])

    if newly_denied:
        _add_removals(comparison, newly_denied)


def _add_removals(comparison: Comparison, newly_denied: dict[ListedRepository, set[str]]) -> None:
    """Report the copies that would go and those that would stay. Only layers that the caller may pull are compared."""
    policy = comparison.after.policy().policy
    names = repository_names(comparison.before)
    may_pull = comparison.caller.repository_filter(Action.PULL)
    denied_by_id = {
        repository_id: denied_regions(policy, name)
        for repository_id, name in comparison.until_deadline(names.items())
        if may_pull(name)
    }

    ids = [comparison.id_of(repository) for repository in newly_denied if may_pull(repository.name)]
    shared_with = cache(partial(shared_blobs, comparison.before, ids))  # Many regions allow the same repositories.
    shared_by_region = {}
    for region in set[str]().union(*newly_denied.values()):
        allowed_ids = tuple(other_id for other_id, denied in denied_by_id.items() if region not in denied)
        shared_by_region[region] = shared_with(allowed_ids)

    for repository, regions in comparison.until_deadline(newly_denied.items()):
        repository_id = comparison.id_of(repository)
        removals = []
        warnings = []
        for region in sorted(regions):
            shared = shared_by_region[region].get(repository_id)
            if shared:
                warnings.append(f"it shares layers with {names[shared.other_id]}, which is allowed in {region}")
            if not (shared and shared.is_all):
                removals.append(f"denied in {region}")
        comparison.add_repository(_REMOVED, repository, removals)
        comparison.add_repository(_SHARED, repository, warnings)


CHECK = ImpactCheck("residency", (RESIDENCY_KIND,), _compare)
