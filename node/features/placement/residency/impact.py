"""The images that a change to the residency rules would block in a region, or allow there."""

from __future__ import annotations

from consensus.model.policy import RESIDENCY_KIND
from node.registry.checks import is_region_allowed
from node.resources.comparison import Comparison, Effect, ImpactCheck

_BLOCKED = Effect("block", "residency rules would block {} in at least one region")
_REMOVED = Effect("remove", "denied regions would delete their copies of {}, once an allowed region has them")
_ADMITTED = Effect("expose", "more regions could store and serve {}")


def _compare(comparison: Comparison) -> None:
    before = comparison.before.policy().policy
    after = comparison.after.policy().policy
    for repository in comparison.repositories():
        old = {region for region in comparison.regions if is_region_allowed(before, repository.name, region)}
        new = {region for region in comparison.regions if is_region_allowed(after, repository.name, region)}
        denials = [f"denied in {region}" for region in sorted(old - new)]
        if new:
            comparison.add_repository(_BLOCKED, repository, denials)
            comparison.add_repository(_REMOVED, repository, denials)
        elif old:  # The last copy is never deleted.
            comparison.add_repository(_BLOCKED, repository, ["denied in every region"])
        comparison.add_repository(_ADMITTED, repository, [f"allowed in {region}" for region in sorted(new - old)])


CHECK = ImpactCheck("residency", (RESIDENCY_KIND,), _compare)
