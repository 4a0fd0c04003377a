"""The linearizability model of a repository's tag list, as a set of names.

A page reports, for every name in its range, whether that name existed at one instant. This holds only for pages of up
to `limits.page_size` names, so workloads must not request longer ones. A listing of several pages counts as several
reads. An operation on a single tag observes, adds or removes that one name, and digests are ignored. Whether
deleting a manifest removes its tag depends on digests, so this model allows both results.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from chaos.checkers.operations import Operation
from chaos.checkers.search import Transition


@dataclass(frozen=True, slots=True)
class ListStep:
    """An operation on the tag list. Sets of names are bit masks.

    At some time between `since` and `until`, all names in `present` existed and none in `missing` did. The step then
    added `adds` and removed `removes`. An indeterminate step has an infinite `until` and may never take effect.
    `is_uncontended` means that no concurrent step can have removed the added name.
    """

    since: float
    until: float
    operation: Operation
    present: int = 0
    missing: int = 0
    adds: int = 0
    removes: int = 0
    is_uncontended: bool = False

    @property
    def effect(self) -> tuple[int, int]:
        """The names that the step adds and removes."""
        return self.adds, self.removes

    def relaxed(self) -> ListStep | None:
        """Return the step as if it had received no response, or None for a read."""
        if not self.adds and not self.removes:
            return None
        return replace(self, until=math.inf, present=0, missing=0, is_uncontended=False)


def list_steps(operations: Iterable[Operation], tag_by_digest: Mapping[str, str]) -> list[ListStep]:
    """Convert the operations on one repository to steps on its tag list.

    `tag_by_digest` maps each manifest to the tag under which it was pushed.
    """
    all_operations = list(operations)
    names = {operation.name for operation in all_operations if operation.kind == "tag"}
    for operation in all_operations:
        names.update(operation.names)
    names.discard("")
    bits = {name: 1 << position for position, name in enumerate(sorted(names))}

    steps = []
    for operation in all_operations:
        step = _page_step(operation, bits) if operation.verb == "list" else _tag_step(operation, bits, tag_by_digest)
        if step is not None:
            steps.append(step)
    return list(_mark_uncontended(steps))


def _page_step(operation: Operation, bits: Mapping[str, int]) -> ListStep | None:
    """Convert a page of the list to a step.

    The page covers all names after `after`, but only up to its last name if more pages follow. An unknown repository
    counts as having no tags.
    """
    if operation.is_indeterminate or (operation.has_more and not operation.names):
        return None
    covered = [
        name for name in bits if name > operation.after and (not operation.has_more or name <= operation.names[-1])
    ]
    present = sum(bits[name] for name in set(operation.names))
    missing = sum(bits[name] for name in covered if name not in operation.names)
    return ListStep(operation.since, operation.until, operation, present, missing)


def _tag_step(operation: Operation, bits: Mapping[str, int], tag_by_digest: Mapping[str, str]) -> ListStep | None:
    since = operation.since
    until = operation.until
    if operation.kind == "manifest":
        bit = bits.get(tag_by_digest.get(operation.name, ""), 0)
        may_remove_tag = operation.verb == "delete" and not operation.is_not_found and bit
        return ListStep(since, math.inf, operation, removes=bit) if may_remove_tag else None

    bit = bits[operation.name]
    if operation.is_indeterminate:
        if operation.verb == "delete":
            return ListStep(since, until, operation, removes=bit)
        has_no_effect = operation.verb == "get" or operation.if_match is not None
        return None if has_no_effect else ListStep(since, until, operation, adds=bit)
    if operation.is_not_found or (operation.is_conflict and operation.response_digest is None):
        return ListStep(since, until, operation, missing=bit)
    if operation.verb == "delete" and operation.is_ok:
        return ListStep(since, until, operation, present=bit, removes=bit)
    if operation.verb == "put" and operation.is_ok and operation.if_match is None:
        # Putting the tag's current value is not a conflict, so the tag may have existed even with If-None-Match.
        return ListStep(since, until, operation, adds=bit)
    return ListStep(since, until, operation, present=bit)


def _mark_uncontended(steps: Sequence[ListStep]) -> Iterator[ListStep]:
    removals: dict[int, list[ListStep]] = {}
    for step in steps:
        if step.removes:
            removals.setdefault(step.removes, []).append(step)
    for step in steps:
        overlaps = (
            removal.since <= step.until and removal.until >= step.since for removal in removals.get(step.adds, ())
        )
        if step.adds and not any(overlaps):
            yield replace(step, is_uncontended=True)
        else:
            yield step


class TagListModel:
    """The `search.Model` of a tag list. The state is the bit mask of the existing names."""

    initial = 0

    def is_valid_read(self, state: int, step: ListStep) -> bool:
        """Return whether the step is valid here and acts as a read.

        A put of a name that exists and is not concurrently removed also acts as a read.
        """
        if not _matches(state, step) or step.removes:
            return False
        return not step.adds or (step.is_uncontended and step.adds & state != 0)

    def transitions(
        self, state: int, step: ListStep, indeterminate: Callable[[], Sequence[tuple[int, ListStep]]]
    ) -> Iterator[Transition[int]]:
        """Yield the only possible transition, if there is one.

        Each name that does not match the step needs an indeterminate step that adds or removes it first.
        """
        used = []
        if not _matches(state, step):
            position_by_effect = {(candidate.adds, candidate.removes): number for number, candidate in indeterminate()}
            additions = [(bit, 0) for bit in _bits(step.present & ~state)]
            removals = [(0, bit) for bit in _bits(step.missing & state)]
            needed = additions + removals
            if not position_by_effect.keys() >= set(needed):
                return
            used = [position_by_effect[effect] for effect in needed]
        matching_state = (state | step.present) & ~step.missing
        yield Transition((matching_state | step.adds) & ~step.removes, tuple(used))

    def is_dead_end(self, state: int, next_state: int, horizon: float) -> bool:
        """Return False, because any set of names can occur again."""
        return False


def _matches(state: int, step: ListStep) -> bool:
    return step.present & ~state == 0 and step.missing & state == 0


def _bits(mask: int) -> Iterator[int]:
    while mask:
        bit = mask & -mask
        yield bit
        mask ^= bit
