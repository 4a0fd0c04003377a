"""Shrinking of a non-linearizable history to a few operations that contradict each other.

Shrinking relaxes operations, which means treating them as if they had received no response. That only permits more
orders: such a read has no constraints, and such a write may take effect at any later time, or never. A history that is
still not linearizable after relaxing is therefore a valid counterexample.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Protocol, Self

from chaos.checkers.operations import Operation
from chaos.checkers.search import ModelStep, Verdict

MAX_SHRINK_ATTEMPTS = 200


class Relaxable(ModelStep, Protocol):
    """A step that can be treated as if it had received no response."""

    @property
    def operation(self) -> Operation:
        """The operation that the step represents."""

    def relaxed(self) -> Self | None:
        """Return the step as if it had received no response, or None if it then has no effect."""


type CheckSteps[StepT: Relaxable] = Callable[[Sequence[StepT]], Verdict]


def shrink_counterexample[StepT: Relaxable](
    steps: Sequence[StepT], check: CheckSteps[StepT], attempts: int = MAX_SHRINK_ATTEMPTS
) -> list[Operation]:
    """Return a small counterexample from `steps`, which must not be linearizable.

    The result has completed operations that cannot be ordered, and the indeterminate writes that they may have
    observed. `check` is called roughly `attempts` times at most.
    """
    remaining = _relax_groups(_shortest_failing_prefix(steps, check), check, attempts)
    completed = [step.operation for step in remaining if step.until < math.inf]
    indeterminate = [step.operation for step in remaining if step.until == math.inf]
    return [*completed, *_observed_by(completed, indeterminate)]


def _shortest_failing_prefix[StepT: Relaxable](steps: Sequence[StepT], check: CheckSteps[StepT]) -> list[StepT]:
    """Return the shortest prefix that is not linearizable. Steps that are still running at its end are relaxed."""
    ends = sorted({step.until for step in steps if step.until < math.inf})
    low = 0
    high = len(ends) - 1
    while low < high:
        middle = (low + high) // 2
        if check(_prefix_until(steps, ends[middle])) is Verdict.INVALID:
            high = middle
        else:
            low = middle + 1
    return _prefix_until(steps, ends[high])


def _prefix_until[StepT: Relaxable](steps: Sequence[StepT], cutoff: float) -> list[StepT]:
    prefix = []
    for step in steps:
        if step.since <= cutoff:
            included = step if step.until <= cutoff else step.relaxed()
            if included is not None:
                prefix.append(included)
    return prefix


def _relax_groups[StepT: Relaxable](steps: list[StepT], check: CheckSteps[StepT], attempts: int) -> list[StepT]:
    """Relax ever smaller groups of completed steps, as long as the result is still not linearizable."""
    size = len(steps)
    while size >= 1 and attempts > 0:
        position = 0
        while position < len(steps) and attempts > 0:
            group = steps[position : position + size]
            if not any(step.until < math.inf for step in group):
                position += size
                continue
            attempts -= 1
            relaxed = [relaxed_step for step in group if (relaxed_step := step.relaxed()) is not None]
            candidate = [*steps[:position], *relaxed, *steps[position + size :]]
            if check(candidate) is Verdict.INVALID:
                steps = candidate
                position += len(relaxed)
            else:
                position += size
        size //= 2
    return steps


def _observed_by(completed: Sequence[Operation], others: Sequence[Operation]) -> list[Operation]:
    """Return the operations in `others` that write a digest which a completed operation returned or expected."""
    mentioned = {operation.response_digest for operation in completed} | {operation.if_match for operation in completed}
    return [operation for operation in others if operation.value and operation.value in mentioned]
