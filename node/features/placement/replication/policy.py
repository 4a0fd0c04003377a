"""The resource kinds that make up the replication policy, and the review of a change to them."""

from __future__ import annotations

import asyncio
import difflib
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import replace
from functools import partial

import msgspec

from consensus.errors import InvalidPolicy
from consensus.model import globs
from consensus.model.policy import (
    DURABILITY_KIND,
    MAX_RULES,
    POLICY_KINDS,
    REPLICATION_KIND,
    RESIDENCY_KIND,
    DurabilityRule,
    ReplicationPolicy,
    ReplicationRuleSpec,
    ResidencyRule,
    build_policy,
)
from consensus.model.projects import NO_PROJECT, split_name
from consensus.state.read import catalog
from consensus.state.read.rows import ResourceRows
from consensus.state.read.view import ReadTxn
from node.cluster import calls
from node.cluster.client import UnreachableMember
from node.cluster.members import count_stores
from node.cluster.roles import full_regions, limited_regions
from node.features.placement.replication.denials import DESTINATION_KINDS, check_new_denials
from node.features.placement.replication.policy_checks import patterns_without_region, policy_warnings, warning_lines
from node.resources.kinds import KindGroup, ResourceKind, Review
from node.schemas.replication import MemberPlan, PolicyDraft
from node.schemas.resources import StateSource
from node.units import format_count
from replication.placement.rules import denied_regions

PROJECT_KINDS = (REPLICATION_KIND, DURABILITY_KIND)
MAX_PER_PROJECT = 10
MAX_EXAMPLES = 3
# Every process compiles the whole policy, and a dry run sends the cluster-wide rules in one peer request.
MAX_POLICY_BYTES = 500_000
MAX_PROJECT_BYTES = 16_000

_SET_COPIES = "to set how many regions store each layer, use `copies` in a DurabilityRule"
_SEND_IMAGES = "to send images to a region, use `regions` in a ReplicationRule"
_SELECT_IMAGES = "this kind applies to whole `repositories`, and only a ReplicationRule can select some of their images"
_SHARED_HINTS = {
    "copies": _SET_COPIES,
    "replicas": _SET_COPIES,
    "min_copies": _SET_COPIES,
    "min_regions": _SET_COPIES,
    "regions": _SEND_IMAGES,
    "tags": _SELECT_IMAGES,
    "types": _SELECT_IMAGES,
    "platforms": _SELECT_IMAGES,
    "wait_on_push": "to make a push wait for its copies, use `wait_on_push` in a DurabilityRule",
    "denied_regions": "to keep layers out of a region, an administrator uses `denied_regions` in a ResidencyRule",
    "allowed_regions": "to keep layers within some regions, an administrator uses `allowed_regions` in a ResidencyRule",
    "prefetch": "to prefetch images, use `mode: prefetch` in a ReplicationRule",
}
_FIELD_HINTS = {
    REPLICATION_KIND: _SHARED_HINTS | {"copies": f"{_SET_COPIES}; if some of `regions` are enough, use `min_regions`"},
    DURABILITY_KIND: _SHARED_HINTS,
    RESIDENCY_KIND: _SHARED_HINTS | {"regions": f"use `allowed_regions` or `denied_regions`; {_SEND_IMAGES}"},
}


async def review_policy(review: Review) -> None:
    """Reject a policy that cannot work, and warn about its consequences.

    Raises:
        InvalidPolicy: a rule denies an unknown region or replicates to one of edges or witnesses, or the rules are too
            large.
    """
    await review.this_member.read_local(partial(check_new_denials, review.before, review.after))
    review = replace(review, before=_policy_rows(review.before), after=_policy_rows(review.after))
    _check_sizes(review.after)
    all_regions = await review.this_member.read_local(full_regions)
    before = await asyncio.to_thread(lambda: build_policy(review.before).with_regions(all_regions))
    after = await asyncio.to_thread(lambda: build_policy(review.after).with_regions(all_regions))
    limited = await review.this_member.read_local(limited_regions)
    _check_targets(review, limited)
    review.warnings.extend(_project_rule_warnings(review))

    regions = frozenset(filter(None, review.cluster.regions))
    review.warnings.extend(_too_many_copies(review, await review.this_member.read_local(count_stores)))
    if review.is_delegated:
        warnings = await asyncio.to_thread(_new_warnings, _project_part(before), _project_part(after), regions, limited)
        review.warnings.extend(warnings)
        return

    review.warnings.extend(await asyncio.to_thread(_new_warnings, before, after, regions, limited))
    if after.residency != before.residency:
        review.warnings.extend(await asyncio.to_thread(_residency_warnings, review, regions))
        review.warnings.extend(await asyncio.to_thread(_no_region_left, before, after, regions))
        review.warnings.extend(await review.this_member.read_local(partial(_unpullable_images, before, after, regions)))

    changes_placement = after.rules != before.rules or after.residency != before.residency
    if review.dry_run and after.rules and changes_placement:
        plans = await review.cluster.call_all(calls.plans, PolicyDraft(policy=after))
        review.notes.extend(_describe_plan(plan) for plan in plans)


def _policy_rows(rows: ResourceRows) -> ResourceRows:
    return [(kind, name, spec) for kind, name, spec in rows if kind in POLICY_KINDS]


def _check_sizes(rows: ResourceRows) -> None:
    """Limit each project's rules apart from the cluster-wide ones, so that none can use up the room of the others."""
    sizes = Counter[str]()
    for kind, name, spec in rows:
        project, _ = split_name(name)
        sizes[project] += len(kind) + len(name) + len(spec)

    for project, size_bytes in sizes.items():
        subject = f"the replication and durability rules of {project}" if project else "the replication policy"
        limit = MAX_PROJECT_BYTES if project else MAX_POLICY_BYTES
        if size_bytes > limit:
            raise InvalidPolicy(f"{subject} would have {size_bytes} bytes, and the limit is {limit}")


def _check_targets(review: Review, limited: frozenset[str]) -> None:
    """Reject a changed replication rule that names one of the `limited` regions."""
    for kind, name, encoded in sorted(set(review.after) - set(review.before)):
        if kind != REPLICATION_KIND:
            continue
        targets = limited.intersection(msgspec.json.decode(encoded, type=ReplicationRuleSpec).regions)
        if targets:
            raise InvalidPolicy(
                f"{kind} {name} replicates to {min(targets)}, which has only edges or witnesses: "
                "remove that region from the rule, or make one of its members a learner"
            )


def _project_rule_warnings(review: Review) -> Iterator[str]:
    """Yield warnings about the changed rules of projects."""
    for kind, name, encoded in sorted(set(review.after) - set(review.before)):
        project, _ = split_name(name)
        if kind == DURABILITY_KIND and project and msgspec.json.decode(encoded, type=DurabilityRule).copies == 1:
            yield f"{kind} {name} has no effect, because a project can only raise the number of copies"
        if kind != REPLICATION_KIND or not project:
            continue

        rule = msgspec.json.decode(encoded, type=ReplicationRuleSpec)
        if rule.priority or rule.deadline_seconds:
            yield (
                f"{kind} {name} belongs to a project, so priority, deadline and slo have no effect; "
                "an administrator can set them in a cluster-wide rule"
            )


def _too_many_copies(review: Review, stores: int) -> Iterator[str]:
    """Yield a warning for each changed rule whose background copies need more stores than the cluster has."""
    for kind, name, encoded in sorted(set(review.after) - set(review.before)):
        if kind != DURABILITY_KIND:
            continue
        rule = msgspec.json.decode(encoded, type=DurabilityRule)
        if rule.copies > stores and not rule.wait_on_push:
            known = format_count(stores, "store")
            yield f"{kind} {name} needs {rule.copies} stores for its copies, but the cluster has only {known}"


def _project_part(policy: ReplicationPolicy) -> ReplicationPolicy:
    """Return the rules of projects, with only those cluster-wide rules that restrict them."""
    cluster_wide = policy.rules_for(NO_PROJECT)
    return ReplicationPolicy(
        rules=policy.rules[len(cluster_wide) :],
        prefetch=policy.prefetch[len(policy.prefetch_for(NO_PROJECT)) :],
        project_durability=policy.project_durability,
        residency=policy.residency,
    )


def _examples(names: list[str]) -> str:
    more = f" and {len(names) - MAX_EXAMPLES} more" if len(names) > MAX_EXAMPLES else ""
    return ", ".join(names[:MAX_EXAMPLES]) + more


def _describe_plan(plan: MemberPlan | UnreachableMember) -> str:
    if isinstance(plan, UnreachableMember):
        return f"member {plan.member} gave no estimate: {plan.reason}"
    qualifier = "" if plan.complete else "at least "
    noun = "blob" if plan.blobs == 1 else "blobs"
    amount = f"{qualifier}{plan.blobs} {noun} ({plan.size_bytes:,} bytes)"
    return f"member {plan.member} in {plan.region} would fetch {amount}"


def _new_warnings(
    before: ReplicationPolicy, after: ReplicationPolicy, regions: frozenset[str], limited: frozenset[str]
) -> list[str]:
    """Return the warnings about the rules of `after` that do not also apply to `before`."""
    old_lines = {*warning_lines(policy_warnings(before, regions, limited))}
    new_lines = [line for line in warning_lines(policy_warnings(after, regions, limited)) if line not in old_lines]
    return [*new_lines, *_shallow_globs(before, after)]


def _residency_warnings(review: Review, regions: frozenset[str]) -> list[str]:
    """Return warnings about changed residency rules that may not mean what their author intended."""
    warnings = []
    for kind, name, encoded in sorted(set(review.after) - set(review.before)):
        if kind != RESIDENCY_KIND:
            continue

        rule = msgspec.json.decode(encoded, type=ResidencyRule)
        named = set(rule.named_regions)
        effect = "denies" if rule.allowed_regions else "allows"
        for unknown in sorted(named - regions):
            similar = difflib.get_close_matches(unknown, sorted(regions - named), n=1, cutoff=0.4)
            if similar:
                warnings.append(f"{kind} {name} {effect} {similar[0]}; did you mean {similar[0]} instead of {unknown}?")
    return warnings


def _no_region_left(before: ReplicationPolicy, after: ReplicationPolicy, regions: frozenset[str]) -> list[str]:
    """Return a warning if the residency rules together newly deny some repositories in all of `regions`."""
    old_patterns = set(patterns_without_region(before, regions))
    patterns = [pattern for pattern in patterns_without_region(after, regions) if pattern not in old_patterns]
    if not patterns:
        return []
    return [
        f"residency rules leave no region for {_examples(patterns)}, so all pushes and pulls will be refused; "
        f"the cluster's regions are {', '.join(sorted(regions))}"
    ]


def _shallow_globs(before: ReplicationPolicy, after: ReplicationPolicy) -> Iterator[str]:
    """Yield a warning for each pattern of a new residency rule that leaves nested repositories unprotected."""
    patterns = (pattern for rule in after.residency if rule not in before.residency for pattern in rule.repositories)
    for pattern in filter(globs.ends_in_single_star, dict.fromkeys(patterns)):
        yield f"residency pattern {pattern} does not match nested repositories; use {pattern}* to include them"


def _unpullable_images(
    before: ReplicationPolicy, after: ReplicationPolicy, regions: frozenset[str], txn: ReadTxn
) -> list[str]:
    """Return a warning for each set of regions in which existing repositories can no longer be pulled."""
    affected: defaultdict[str, list[tuple[str, int]]] = defaultdict(list)
    known = catalog.repositories_with_prefix(txn, "")
    with_images = set(txn.repositories(None, len(known)))
    for name, tags in known:
        denied = denied_regions(after, name).among(regions)
        if not denied or name not in with_images:
            continue
        newly_denied = denied - denied_regions(before, name).among(regions)
        if newly_denied:
            where = "every region" if denied == regions else ", ".join(sorted(newly_denied))
            affected[where].append((name, tags))

    warnings = []
    for where, repositories in affected.items():
        names = _examples([name for name, _ in repositories])
        tags = sum(count for _, count in repositories)
        warnings.append(f"images become unpullable in {where}: {tags} {'tag' if tags == 1 else 'tags'} in {names}")
    return warnings


KINDS = tuple(
    ResourceKind(
        name,
        spec_type,
        state=StateSource("replication/policy"),
        group=KindGroup.REPLICATION,
        max_count=MAX_RULES,
        max_per_project=MAX_PER_PROJECT if name in PROJECT_KINDS else 0,
        review=review_policy,
        related=(*POLICY_KINDS, *DESTINATION_KINDS),
        field_hints=_FIELD_HINTS.get(name, {}),
        main_fields=("regions", "tags", "platforms") if name == REPLICATION_KIND else (),
    )
    for name, spec_type in POLICY_KINDS.items()
)
