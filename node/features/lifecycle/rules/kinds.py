"""The resource kinds for tag rules and quotas."""

from __future__ import annotations

from functools import partial

import msgspec

from consensus.model import globs
from consensus.model.projects import PROJECT_KIND
from consensus.model.rules import QUOTA_KIND, TAG_RULE_KIND, Quota, TagRule
from node.features.lifecycle.rules import queries
from node.resources.kinds import KindGroup, ResourceKind, Review
from node.schemas.resources import StateSource

MAX_RULES = 1000
MAX_PER_PROJECT = 20


async def review_globs(review: Review) -> None:
    """Warn about each repository glob of a new or changed resource that leaves out nested repositories."""
    changed = set(review.after) - set(review.before)
    for kind, name, spec in sorted(changed):
        unique_globs = dict.fromkeys(msgspec.json.decode(spec)["repositories"])
        for glob in filter(globs.ends_in_single_star, unique_globs):
            review.warnings.append(
                f"pattern {glob} of {kind} {name} does not match nested repositories; use {glob}* to include them"
            )


async def _review_quotas(review: Review) -> None:
    """Warn about each new or changed quota whose project has neither a `Project` nor a repository."""
    changed = set(review.after) - set(review.before)
    names = {name for kind, name, _ in changed if kind == QUOTA_KIND}
    declared = {name for kind, name, _ in review.after if kind == PROJECT_KIND}
    unknown = await review.this_member.read_local(partial(queries.unknown_projects, names=names - declared))
    for name in unknown:
        review.warnings.append(f"there is no project {name} yet, so Quota {name} limits only future pushes to {name}/")


KINDS = (
    ResourceKind(
        TAG_RULE_KIND,
        TagRule,
        main_fields=("immutable", "allow", "deny"),
        group=KindGroup.LIFECYCLE,
        max_count=MAX_RULES,
        review=review_globs,
        related=(TAG_RULE_KIND,),
        max_per_project=MAX_PER_PROJECT,
        field_hints={"tags": "list the tags under immutable, allow or deny"},
    ),
    ResourceKind(
        QUOTA_KIND,
        Quota,
        group=KindGroup.LIFECYCLE,
        review=_review_quotas,
        related=(QUOTA_KIND, PROJECT_KIND),
        field_hints={"repositories": "a Quota limits the whole project that has its name"},
        state=StateSource("quotas", takes_project=True),
    ),
)
