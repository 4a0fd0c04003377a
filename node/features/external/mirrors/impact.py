"""The tags that a change would send to other registries, and those that residency rules would keep from them."""

from __future__ import annotations

from collections.abc import Iterable

from consensus.model.policy import RESIDENCY_KIND
from consensus.state.read import catalog
from consensus.state.read.resources import list_resources
from consensus.state.read.view import ReadTxn
from node.features.external.mirrors.kinds import MIRROR, Mirror
from node.registry.checks import is_region_allowed
from node.resources.comparison import Comparison, Effect, ImpactCheck

_EXPOSED = Effect("expose", "mirrors would copy {} to other registries, as far as admission allows")
_SKIPPED = Effect("warn", "mirrors would skip {}, because residency rules deny them")


def _compare(comparison: Comparison) -> None:
    old_mirrors = _running_mirrors(comparison.before)
    new_mirrors = _running_mirrors(comparison.after)
    for name, mirror in new_mirrors.items():
        if mirror.delete_tags and not (name in old_mirrors and old_mirrors[name].delete_tags):
            comparison.unchecked.add(f"Mirror {name} may delete tags in {mirror.target} that were deleted here")

    for repository in comparison.repositories():
        skipping = _skipping(comparison.after, new_mirrors, repository.name)
        skipping -= _skipping(comparison.before, old_mirrors, repository.name)
        if skipping:
            for tag in comparison.tags(repository):
                names = [name for name in sorted(skipping) if new_mirrors[name].selects_tag(tag.name)]
                reasons = [f"Mirror {name} needs a region that the rules allow" for name in names]
                comparison.add(_SKIPPED, f"{repository.name}:{tag.name}", reasons)

        before = _selecting(comparison.before, old_mirrors.values(), repository.name)
        after = _selecting(comparison.after, new_mirrors.values(), repository.name)
        if all(mirror in before for mirror in after):
            continue

        for tag in comparison.tags(repository):
            old_targets = _targets(before, tag.name)
            new_targets = _targets(after, tag.name)
            reasons = [f"copied to {target}" for target, _ in sorted(new_targets - old_targets)]
            comparison.add(_EXPOSED, f"{repository.name}:{tag.name}", reasons)


def _targets(mirrors: Iterable[Mirror], tag: str) -> set[tuple[str, str]]:
    return {(mirror.target, mirror.strip_prefix) for mirror in mirrors if mirror.selects_tag(tag)}


def _running_mirrors(txn: ReadTxn) -> dict[str, Mirror]:
    mirrors = {stored.name: MIRROR.get(txn, stored.name) for stored in list_resources(txn, MIRROR.name)}
    return {name: mirror for name, mirror in mirrors.items() if mirror and not mirror.paused}


def _selecting(txn: ReadTxn, mirrors: Iterable[Mirror], repository: str) -> list[Mirror]:
    selecting = [mirror for mirror in mirrors if mirror.selects_repository(repository)]
    return [mirror for mirror in selecting if is_region_allowed(txn.policy().policy, repository, mirror.region)]


def _skipping(txn: ReadTxn, mirrors: dict[str, Mirror], repository: str) -> set[str]:
    """Return the names of the mirrors that select a repository, and may not copy it."""
    selecting = {name: mirror for name, mirror in mirrors.items() if mirror.selects_repository(repository)}
    allowed = _selecting(txn, selecting.values(), repository)
    return {name for name, mirror in selecting.items() if mirror not in allowed}


def residency_warnings(txn: ReadTxn, project: str | None) -> list[str]:
    """Return a warning for each mirror that skips a repository because of a residency rule."""
    mirrors = _running_mirrors(txn) if txn.policy().policy.residency else {}
    examples: dict[str, str] = {}
    for repository in catalog.repositories_with_manifests(txn, "") if mirrors else ():
        for name in _skipping(txn, mirrors, repository.name):
            examples.setdefault(name, repository.name)
    return [
        f"Mirror {name} skips repositories that residency rules deny, such as {example}; set its region to one that "
        "the rules allow"
        for name, example in examples.items()
    ]


CHECK = ImpactCheck("mirrors", (MIRROR.name, RESIDENCY_KIND), _compare)
