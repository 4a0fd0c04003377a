"""The response to a change of resources."""

from __future__ import annotations

from collections.abc import Iterator

from consensus.model.projects import qualified_name
from node.resources.kinds import Review
from node.resources.plan import Key, Plan, Wanted
from node.schemas.resources import MANUAL_OWNER, ApplyResult


def result_of(plan: Plan, wanted: dict[Key, Wanted], reviews: list[Review], *, dry_run: bool) -> ApplyResult:
    """Return the changes of a plan, with all warnings and notes."""
    warnings = [*plan.warnings, *plan.approval.warnings, *_ownership_warnings(plan, wanted)]
    notes = []
    for review in reviews:
        warnings += review.warnings
        notes += review.notes
    return ApplyResult(dry_run=dry_run, changes=tuple(plan.changes), warnings=tuple(warnings), notes=tuple(notes))


def _ownership_warnings(plan: Plan, wanted: dict[Key, Wanted]) -> Iterator[str]:
    """Yield a warning for each resource that is updated by a request which does not name its owner."""
    for change in plan.changes:
        owner = change.before.owner if change.before else ""
        if change.action != "updated" or not owner:
            continue

        name = qualified_name(change.project, change.name)
        new_owner = wanted[Key(change.kind, name)].document.owner
        if not new_owner and owner != MANUAL_OWNER:
            yield f"{change.kind} {name} belongs to the owner {owner}"
        elif new_owner and new_owner != owner:
            yield f"{change.kind} {name} belonged to the owner {owner}, and passes to {new_owner}"
