"""An exact linearizability checker with bounded memory.

It uses the algorithm of Wing and Gong, with Lowe's cache of visited configurations. The search builds an order by
repeatedly choosing an enabled operation, which is one that started before any remaining operation ended. Three
optimizations make it fast enough, and none of them loses a valid history:

- Reads go first. An operation that leaves the state unchanged, now and at every later position, is linearized as soon
  as it is valid.
- Indeterminate writes go last. Such a write is linearized just before the first operation that needs it, or never.
  Writes with the same effect are interchangeable, so the earliest is used first.
- Dead ends are pruned. The search does not leave a state that cannot return while an operation that observed it is not
  yet enabled. The model detects this case.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from enum import Enum
from functools import cache, partial
from typing import Protocol

MAX_CONFIGURATIONS = 300_000


class Verdict(Enum):
    """The result of a linearizability search."""

    VALID = "linearizable"
    INVALID = "not linearizable"
    UNDECIDED = "undecided within the search limit"


class ModelStep(Protocol):
    """An operation in the form that a model uses.

    `until` is infinite for an indeterminate step. Indeterminate steps with equal `effect` are interchangeable.
    """

    @property
    def since(self) -> float:
        """The earliest time at which the step can have taken effect."""

    @property
    def until(self) -> float:
        """The latest time at which the step can have taken effect."""

    @property
    def effect(self) -> object:
        """A hashable description of what the step does."""


@dataclass(frozen=True, slots=True)
class Transition[StateT]:
    """The state after a step. `used` has the positions of the indeterminate steps linearized just before it."""

    state: StateT
    used: tuple[int, ...] = ()


class Model[StateT, StepT: ModelStep](Protocol):
    """The sequential specification of an object. Its states must be hashable."""

    @property
    def initial(self) -> StateT:
        """The state before the first operation."""

    def is_valid_read(self, state: StateT, step: StepT) -> bool:
        """Return whether the step is valid in `state` and changes no state in which it could still occur."""

    def transitions(
        self, state: StateT, step: StepT, indeterminate: Callable[[], Sequence[tuple[int, StepT]]]
    ) -> Iterable[Transition[StateT]]:
        """Yield the possible states after the step, or nothing if its response is impossible.

        The step may be preceded by as few indeterminate steps as necessary. `indeterminate` returns the available ones
        with their positions.
        """

    def is_dead_end(self, state: StateT, next_state: StateT, horizon: float) -> bool:
        """Return whether leaving `state` strands an operation that observed it and starts after `horizon`."""


def search[StateT, StepT: ModelStep](
    model: Model[StateT, StepT], steps: Iterable[StepT], max_configurations: int = MAX_CONFIGURATIONS
) -> Verdict:
    """Return whether the steps are linearizable, or UNDECIDED after visiting `max_configurations`."""
    return _Search(model, list(steps)).run(max_configurations)


class _Search[StateT, StepT: ModelStep]:
    """A depth-first search over configurations.

    A configuration is (low, taken, used, state). All completed steps before position `low` are linearized. `taken` is a
    bit mask of the linearized steps from `low` on. `used` is a bit mask of the linearized indeterminate steps.
    """

    def __init__(self, model: Model[StateT, StepT], steps: list[StepT]) -> None:
        self._model = model
        self._steps = sorted((step for step in steps if step.until < math.inf), key=lambda step: step.since)
        self._indeterminate = sorted((step for step in steps if step.until == math.inf), key=lambda step: step.since)

    def run(self, max_configurations: int) -> Verdict:
        stack: list[tuple[int, int, int, StateT]] = [(0, 0, 0, self._model.initial)]
        visited: set[tuple[int, int, int, StateT]] = set()
        while stack:
            low, taken, used, state = stack.pop()
            low, taken, enabled, horizon = self._take_reads(low, taken, state)
            if low == len(self._steps):
                return Verdict.VALID

            configuration = (low, taken, used, state)
            if configuration in visited:
                continue
            if len(visited) >= max_configurations:
                return Verdict.UNDECIDED
            visited.add(configuration)

            indeterminate = cache(partial(self._available_indeterminate, used, horizon))
            for position in sorted(enabled, key=lambda position: self._steps[position].until, reverse=True):
                for transition in self._model.transitions(state, self._steps[position], indeterminate):
                    if not self._model.is_dead_end(state, transition.state, horizon):
                        next_used = used | sum(1 << number for number in transition.used)
                        stack.append((*_take(low, taken, position), next_used, transition.state))
        return Verdict.INVALID

    def _take_reads(self, low: int, taken: int, state: StateT) -> tuple[int, int, list[int], float]:
        """Linearize all steps that act as reads, because they need no choice.

        Return the new `low` and `taken`, the enabled steps, and the horizon, which is the earliest end time of a
        remaining step.
        """
        while True:
            enabled, horizon = self._enabled(low, taken)
            reads = [index for index in enabled if self._model.is_valid_read(state, self._steps[index])]
            if not reads:
                return low, taken, enabled, horizon
            for position in reads:
                low, taken = _take(low, taken, position)

    def _enabled(self, low: int, taken: int) -> tuple[list[int], float]:
        enabled = []
        horizon = math.inf
        for position in range(low, len(self._steps)):
            step = self._steps[position]
            if step.since > horizon:
                break
            if not taken >> (position - low) & 1:
                enabled.append(position)
                horizon = min(horizon, step.until)
        return [index for index in enabled if self._steps[index].since <= horizon], horizon

    def _available_indeterminate(self, used: int, horizon: float) -> list[tuple[int, StepT]]:
        """Return the earliest unused indeterminate step of each effect that started by `horizon`."""
        by_effect: dict[object, tuple[int, StepT]] = {}
        for number, step in enumerate(self._indeterminate):
            if step.since > horizon:
                break
            if not used >> number & 1:
                by_effect.setdefault(step.effect, (number, step))
        return list(by_effect.values())


def _take(low: int, taken: int, position: int) -> tuple[int, int]:
    """Mark `position` as linearized, and return the new `low` and `taken`.

    `low` is the first position that is not linearized, and bit 0 of `taken` corresponds to it.
    """
    taken |= 1 << (position - low)
    ones = (~taken & (taken + 1)).bit_length() - 1
    return low + ones, taken >> ones
