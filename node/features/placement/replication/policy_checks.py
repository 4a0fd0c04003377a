"""Pure functions that explain an image's placement under the replication policy and check the policy."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from functools import lru_cache
from itertools import accumulate
from typing import Literal

from msgspec.structs import replace

from consensus.model.globs import sample_name
from consensus.model.policy import MAX_PATTERNS, CurrentPolicy, DurabilityRule, ReplicationPolicy, ReplicationRule
from consensus.model.projects import project_of
from consensus.model.residency import DeniedRegions
from node.features.placement.replication.schemas import (
    ImageStatus,
    MemberImageStatus,
    PolicyExplanation,
    PolicyWarnings,
    RegionPlacement,
)
from node.schemas.replication import MemberPullStats
from replication.placement.rules import Placement, denied_regions, durability_of, rules_of
from replication.placement.scan import RequiredPart

MAX_SAMPLES = 1000
MAX_MATCH_STEPS = 5_000_000  # Per check. One step matches one character of a sample against one rule.


def explain_placement(
    image: ImageStatus,
    active: CurrentPolicy,
    placement: Placement,
    pull_stats: Sequence[MemberPullStats] = (),
    *,
    denied_by_rule: Mapping[str, DeniedRegions],
    parts: Mapping[str, RequiredPart],
    confirmed: bool = True,
) -> PolicyExplanation:
    """Explain an image's placement in every region that the policy names or that has a member.

    `pull_stats` are the members' statistics for images with similar tags. `denied_by_rule` has the repository's
    residency rules by name. `parts` has the regions whose rules require only some platforms of the image.
    """
    # A rule does not require an index that has none of its platforms.
    without_match = {region for region, part in parts.items() if not part.pulled}
    requirements = {region: found for region, found in placement.requirements.items() if region not in without_match}
    placement = Placement(requirements, placement.denied, placement.unsatisfiable_rules)

    member_regions = {member.region for member in image.members if member.region}
    regions = sorted(active.policy.for_project(project_of(image.repository)).named_regions | member_regions)
    complete = [member for member in image.members if member.state == "complete" and not member.edge]
    complete_regions = {member.region for member in complete if not member.skipped_blobs}
    excluded = denied_regions(active.policy, image.repository)
    durability = durability_of(active.policy, image.repository)
    if durability:  # The rule's globs can name projects that the caller may not see.
        durability = replace(durability, repositories=(image.repository,))
    return PolicyExplanation(
        repository=image.repository,
        digest=image.digest,
        version=active.version,
        blobs=image.blobs,
        size_bytes=image.size_bytes,
        regions=tuple(
            _region_placement(
                region,
                image,
                placement,
                pull_stats,
                denied_by=[name for name, denied in denied_by_rule.items() if region in denied],
                part=parts.get(region),
            )
            for region in regions
        ),
        unsatisfiable_rules=placement.unsatisfiable_rules,
        durability=durability,
        durable_regions=tuple(sorted(region for region in complete_regions if region not in excluded)),
        confirmed=confirmed,
        uncached_platforms=image.uncached_platforms,
    )


@lru_cache(maxsize=16)
def policy_warnings(
    policy: ReplicationPolicy, known_regions: frozenset[str], limited_regions: frozenset[str]
) -> PolicyWarnings:
    """Return the parts of a policy that cannot be satisfied if members exist only in `known_regions`.

    Copies in `limited_regions` do not count. This takes seconds for the largest policies, so do not call it on an event
    loop.
    """
    return PolicyWarnings(
        unknown_regions=tuple(sorted(policy.named_regions - known_regions)),  # Not added yet, or misspelled.
        unsatisfiable_durability=unsatisfiable_durability(policy, known_regions - limited_regions),
        unsatisfiable_rules=_unsatisfiable_rules(policy),
    )


def warning_lines(warnings: PolicyWarnings) -> list[str]:
    """Return the warnings as sentences."""
    lines = [
        f"region {region} has no known member, so naming it in a rule has no effect; check its spelling"
        for region in warnings.unknown_regions
    ]
    lines += [
        f"ReplicationRule {name} has too few regions for some repositories because of residency rules"
        for name in warnings.unsatisfiable_rules
    ]
    return lines + [
        f"pushes to {' '.join(rule.repositories)} will be rejected: they need copies in {rule.copies} regions, but "
        "fewer are eligible"
        for rule in warnings.unsatisfiable_durability
    ]


def unsatisfiable_durability(policy: ReplicationPolicy, known_regions: Collection[str]) -> tuple[DurabilityRule, ...]:
    """Return the durability rules that require more copies than there are eligible regions.

    Each returned rule lists up to MAX_PATTERNS affected repository patterns. The patterns that are checked are those of
    the durability rules and the residency rules.
    """
    patterns_by_rule: dict[DurabilityRule, list[str]] = {}
    for pattern, name in _sample_repositories(policy, (*policy.durability, *policy.project_durability)):
        rule = durability_of(policy, name)
        if rule and _count_allowed(known_regions, denied_regions(policy, name)) < rule.copies:
            patterns_by_rule.setdefault(rule, []).append(pattern)
    return tuple(replace(rule, repositories=tuple(names[:MAX_PATTERNS])) for rule, names in patterns_by_rule.items())


def _unsatisfiable_rules(policy: ReplicationPolicy) -> tuple[str, ...]:
    """Return the names of rules for which residency rules leave too few regions, for some repositories."""
    names = set()
    for _, name in _sample_repositories(policy, policy.rules):
        if denied := denied_regions(policy, name):
            names |= {
                rule.name
                for rule in rules_of(policy, name)
                if _count_allowed(rule.regions, denied) < (rule.min_regions or 1)
            }
    return tuple(rule.name for rule in policy.rules if rule.name in names)


def patterns_without_region(policy: ReplicationPolicy, known_regions: Collection[str]) -> list[str]:
    """Return the patterns of residency rules for which all matching rules together allow none of `known_regions`."""
    if _count_allowed(known_regions, policy.restricted_regions):
        return []
    samples = _sample_repositories(policy, ())
    return [pattern for pattern, name in samples if not _count_allowed(known_regions, denied_regions(policy, name))]


def _count_allowed(regions: Collection[str], denied: DeniedRegions) -> int:
    return len({region for region in regions if region not in denied})


def _sample_repositories(
    policy: ReplicationPolicy, rules: Sequence[ReplicationRule | DurabilityRule]
) -> list[tuple[str, str]]:
    """Return the repository patterns of `rules` and then of the residency rules, without duplicates.

    Each comes with a sample name that it matches. MAX_SAMPLES and MAX_MATCH_STEPS limit how many are returned, which
    bounds the time that the checks take.
    """
    matched = (*rules, *policy.residency)
    patterns = list(dict.fromkeys(pattern for rule in matched for pattern in rule.repositories))[:MAX_SAMPLES]
    steps = accumulate(len(pattern) * len(matched) for pattern in patterns)
    return [
        (pattern, sample_name(pattern))
        for pattern, total in zip(patterns, steps, strict=True)
        if total <= MAX_MATCH_STEPS
    ]


def _region_placement(
    region: str,
    image: ImageStatus,
    placement: Placement,
    pull_stats: Sequence[MemberPullStats],
    *,
    denied_by: Sequence[str],
    part: RequiredPart | None,
) -> RegionPlacement:
    requirement = placement.requirements.get(region)
    member = _most_complete([member for member in image.members if member.region == region])
    settled_blobs = member.present_blobs + member.skipped_blobs if member else 0
    settled_bytes = member.present_bytes + member.skipped_bytes if member else 0
    regional_replies = [reply for reply in pull_stats if reply.region == region]
    return RegionPlacement(
        region=region,
        role=_region_role(region, image, placement),
        rules=requirement.rules if requirement else tuple(denied_by),
        priority=requirement.priority if requirement else 0,
        deadline_seconds=requirement.deadline_seconds if requirement else None,
        state=member.state if member else "absent",
        missing_blobs=image.blobs - settled_blobs,
        missing_bytes=image.size_bytes - settled_bytes,
        pull_stats=tuple(stats for reply in regional_replies for stats in reply.pull_stats),
        platforms=part.platforms if part and requirement else (),
        unmatched_platforms=part.platforms if part and not part.pulled else (),
        recorded_bytes=member.recorded_bytes if member else 0,
    )


def _region_role(
    region: str, image: ImageStatus, placement: Placement
) -> Literal["required", "denied", "edge", "allowed"]:
    if region in placement.denied:
        return "denied"
    members = [member for member in image.members if member.region == region]
    if members and all(member.edge for member in members):
        return "edge"
    return "required" if region in placement.requirements else "allowed"


def _most_complete(members: Sequence[MemberImageStatus]) -> MemberImageStatus | None:
    return max(members, key=completeness, default=None)


def completeness(member: MemberImageStatus) -> tuple[bool, bool, int, int]:
    """Return a sort key that is highest for the member that has most of what its region needs of an image."""
    return member.state != "unreachable", member.state == "complete", member.present_bytes, member.present_blobs
