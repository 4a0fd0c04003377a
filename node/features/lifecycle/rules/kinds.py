"""The resource kinds for tag rules and quotas."""

from __future__ import annotations

import msgspec

from consensus.model import globs
from consensus.model.rules import (
    QUOTA_KIND,
    TAG_RULE_KIND,
    Quota,
    ScopedSpec,
    TagRule,
)
from node.resources.kinds import KindGroup, ResourceKind, Review
from node.schemas.resources import StateSource

MAX_RULES = 1000  # Of each kind.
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


_TYPES: dict[str, type[ScopedSpec]] = {
    TAG_RULE_KIND: TagRule,
    QUOTA_KIND: Quota,
}
KINDS = tuple(
    ResourceKind(
        name,
        spec_type,
        group=KindGroup.LIFECYCLE,
        max_count=MAX_RULES,
        review=review_globs,
        related=tuple(_TYPES),
        max_per_project=0 if name == QUOTA_KIND else MAX_PER_PROJECT,
        state=StateSource("quotas", takes_project=True) if name == QUOTA_KIND else None,
    )
    for name, spec_type in _TYPES.items()
)
