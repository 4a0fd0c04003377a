"""The resource kinds that make up the replication policy, and the review of a change to them."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Iterator
from functools import partial

from consensus.errors import InvalidPolicy
from consensus.model import globs
from consensus.model.policy import MAX_RULES, POLICY_KINDS, ReplicationPolicy, build_policy
from consensus.state import catalog
from consensus.state.view import ReadTxn
from node.cluster import calls
from node.cluster.client import UnreachableMember
from node.features.placement.replication.placement import policy_warnings, warning_lines
from node.resources.kinds import ResourceKind, Review
from node.schemas.replication import MemberPlan, PolicyDraft
from replication.placement.rules import denied_regions

PROJECT_KINDS = ("ReplicationRule", "DurabilityRule")
MAX_PER_PROJECT = 10
MAX_EXAMPLES = 3
MAX_POLICY_BYTES = 500_000  # Every process compiles the whole policy, and a dry run sends it in one peer request.


async def review_policy(review: Review) -> None:
    """Reject a policy that contradicts itself, and warn about its consequences.

    Raises:
        InvalidPolicy: a rule replicates to a pull-only region, or the policy is too large.
    """
    size_bytes = sum(len(kind) + len(name) + len(spec) for kind, name, spec in review.after)
    if size_bytes > MAX_POLICY_BYTES:
        raise InvalidPolicy(
            f"the replication policy would have {size_bytes} bytes, and the limit is {MAX_POLICY_BYTES}"
        )

    before = await asyncio.to_thread(build_policy, review.before)
    after = await asyncio.to_thread(build_policy, review.after)
    await review.this_member.status()  # This refreshes the known regions of the other members.
    regions = frozenset(review.cluster.regions)
    review.warnings.extend(await asyncio.to_thread(_new_warnings, before, after, regions))
    if after.residency != before.residency:
        review.warnings.extend(await review.this_member.read(partial(_unpullable_images, before, after, regions)))

    changes_placement = after.rules != before.rules or after.residency != before.residency
    if review.dry_run and after.rules and changes_placement:
        plans = await review.cluster.call_all(calls.plans, PolicyDraft(policy=after))
        review.notes.extend(_describe_plan(plan) for plan in plans)


def _describe_plan(plan: MemberPlan | UnreachableMember) -> str:
    if isinstance(plan, UnreachableMember):
        return f"member {plan.member} gave no estimate: {plan.reason}"
    qualifier = "" if plan.complete else "at least "
    noun = "blob" if plan.blobs == 1 else "blobs"
    amount = f"{qualifier}{plan.blobs} {noun} ({plan.size_bytes:,} bytes)"
    return f"member {plan.member} in {plan.region} would fetch {amount}"


def _new_warnings(before: ReplicationPolicy, after: ReplicationPolicy, regions: frozenset[str]) -> list[str]:
    """Return the warnings about the rules of `after` that do not also apply to `before`."""
    old_lines = {*warning_lines(policy_warnings(before, regions))}
    new_lines = [line for line in warning_lines(policy_warnings(after, regions)) if line not in old_lines]
    return [*new_lines, *_shallow_globs(before, after)]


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
    for name, tags in catalog.repositories_with_prefix(txn, ""):
        denied = denied_regions(after, name) & regions
        if not denied:
            continue
        newly_denied = denied - denied_regions(before, name)
        if newly_denied:
            where = "every region" if denied == regions else ", ".join(sorted(newly_denied))
            affected[where].append((name, tags))

    warnings = []
    for where, repositories in affected.items():
        names = [name for name, _ in repositories[:MAX_EXAMPLES]]
        more = f" and {len(repositories) - len(names)} more" if len(repositories) > len(names) else ""
        tags = sum(count for _, count in repositories)
        warnings.append(
            f"images become unpullable in {where}: {tags} {'tag' if tags == 1 else 'tags'} in {', '.join(names)}{more}"
        )
    return warnings


KINDS = tuple(
    ResourceKind(
        name,
        spec_type,
        max_count=MAX_RULES,
        max_per_project=MAX_PER_PROJECT if name in PROJECT_KINDS else 0,
        review=review_policy,
        related=tuple(POLICY_KINDS),
    )
    for name, spec_type in POLICY_KINDS.items()
)
