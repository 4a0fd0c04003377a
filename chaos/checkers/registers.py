"""The linearizability model of a tag, as a register that holds a digest or nothing.

- A put returns 201 in any state. An indeterminate put can also take effect in any state.
- A put with If-Match returns 201 if the tag has that digest or already has the new one, and 412 otherwise.
- A put with `If-None-Match: *` returns 201 if the tag is absent or already has the new digest, and 412 otherwise.
- A delete returns 202 if the tag exists, and 404 otherwise. With If-Match, it returns 412 for any other digest.
- Deleting a manifest removes the tag if the tag points to that manifest.
- A get returns the current value. A stale read returns the value at some time within the reported staleness.

A 412 response reports the tag's current digest.

A manifest is also a register, which holds its own digest or nothing. A put under a tag creates it, and a tag that
points to it shows that it exists. Only a delete of the manifest itself removes it.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace

from chaos.checkers.operations import Operation
from chaos.checkers.search import Transition

Value = str | None
# Replaces every value that no operation observes or expects, because all such values are equivalent.
UNOBSERVED = "unseen"

_ABSENT: frozenset[Value] = frozenset({None})
_NO_VALUES: frozenset[Value] = frozenset()


@dataclass(frozen=True, slots=True)
class StateGuard:
    """The states in which a step is possible: `values`, or all other states if `is_negated` is set."""

    values: frozenset[Value] = _NO_VALUES
    is_negated: bool = True

    def allows(self, state: Value) -> bool:
        """Return whether the step is possible in `state`."""
        return (state in self.values) != self.is_negated


ANY_STATE = StateGuard()
PRESENT = StateGuard(_ABSENT)


def only(*values: Value) -> StateGuard:
    """Return a guard that allows only the given states."""
    return StateGuard(frozenset(values), is_negated=False)


@dataclass(frozen=True, slots=True)
class RegisterWrite:
    """A write that sets the state to `value`. If `only_if` is set, it changes only that state."""

    value: Value
    only_if: str | None = None

    def apply(self, state: Value) -> Value:
        """Return the state after the write."""
        return state if self.only_if is not None and state != self.only_if else self.value


@dataclass(frozen=True, slots=True)
class RegisterStep:
    """An operation on a register.

    At some time between `since` and `until`, the state satisfied `guard`, and `change` was applied. An indeterminate
    step has an infinite `until`. It may never take effect, and can do so only in a state that satisfies its guard.
    `relaxed_guard` is the guard that the step has when it is treated as indeterminate.
    """

    since: float
    until: float
    guard: StateGuard
    change: RegisterWrite | None
    relaxed_guard: StateGuard
    operation: Operation

    @property
    def effect(self) -> tuple[StateGuard, RegisterWrite | None]:
        """The guard and the change, which together determine what the step does."""
        return self.guard, self.change

    def relaxed(self) -> RegisterStep | None:
        """Return the step as if it had received no response, or None for a read."""
        if self.change is None:
            return None
        return replace(self, until=math.inf, guard=self.relaxed_guard)


def tag_steps(operations: Iterable[Operation]) -> list[RegisterStep]:
    """Convert the operations on one tag, including deletes of its manifests, to register steps."""
    return [step for operation in operations if (step := _tag_step(operation)) is not None]


def manifest_steps(digest: str, operations: Iterable[Operation]) -> list[RegisterStep]:
    """Convert the operations on a manifest, and on the tags that refer to it, to steps on its existence."""
    return [step for operation in operations if (step := _manifest_step(digest, operation)) is not None]


def _tag_step(operation: Operation) -> RegisterStep | None:
    relaxed_guard = _relaxed_guard(operation)
    change = _change(operation)
    if operation.is_indeterminate:
        return _make_step(operation, relaxed_guard, change, relaxed_guard) if change else None
    return _make_step(operation, _response_guard(operation), change if operation.is_ok else None, relaxed_guard)


def _manifest_step(digest: str, operation: Operation) -> RegisterStep | None:
    if operation.verb == "put" and operation.value == digest and (operation.is_ok or operation.is_indeterminate):
        return _make_step(operation, ANY_STATE, RegisterWrite(digest), ANY_STATE)
    if operation.response_digest == digest:
        return _make_step(operation, only(digest), None, ANY_STATE)
    if operation.kind != "manifest" or (operation.is_indeterminate and operation.verb != "delete"):
        return None
    if operation.verb == "delete" and not operation.is_not_found:
        return _make_step(operation, PRESENT, RegisterWrite(None), PRESENT)
    return _make_step(operation, only(operation.response_digest), None, ANY_STATE)


def _make_step(
    operation: Operation, guard: StateGuard, change: RegisterWrite | None, relaxed_guard: StateGuard
) -> RegisterStep:
    return RegisterStep(operation.since, operation.until, guard, change, relaxed_guard, operation)


def _change(operation: Operation) -> RegisterWrite | None:
    match operation.verb:
        case "put":
            return RegisterWrite(operation.value)
        case "delete" if operation.kind == "manifest":
            return RegisterWrite(None, only_if=operation.name)
        case "delete":
            return RegisterWrite(None)
    return None


def _relaxed_guard(operation: Operation) -> StateGuard:
    """Return the states in which the operation would change the register."""
    if operation.verb == "put":
        if operation.if_match:
            return only(operation.if_match)
        return only(None) if operation.if_absent else ANY_STATE
    if operation.kind == "manifest":
        return only(operation.name)
    return only(operation.if_match) if operation.if_match else PRESENT


def _response_guard(operation: Operation) -> StateGuard:
    """Return the states in which the operation could have received its response."""
    value = operation.value
    if_match = operation.if_match
    if operation.kind == "manifest":
        return StateGuard(frozenset({operation.name})) if operation.is_not_found else ANY_STATE
    if operation.is_not_found:
        return only(None)
    if operation.verb == "get":
        return only(operation.response_digest)
    if operation.is_conflict:
        if if_match:
            non_conflicting = {if_match, value}
        elif operation.if_absent:
            non_conflicting = {None, value}
        else:
            non_conflicting = {operation.response_digest}
        return StateGuard(frozenset({operation.response_digest}) - non_conflicting, is_negated=False)
    if operation.verb == "put":
        if if_match:
            return only(if_match, value)
        return only(None, value) if operation.if_absent else ANY_STATE
    return only(if_match) if if_match else PRESENT


def merge_unobserved(steps: Sequence[RegisterStep]) -> Iterator[RegisterStep]:
    """Yield the steps, replacing indeterminate values that no step observes or expects with UNOBSERVED."""
    observed = {value for step in steps for value in step.guard.values}
    observed |= {step.change.only_if for step in steps if step.change}
    for step in steps:
        written = step.change.value if step.change else None
        if step.until == math.inf and written is not None and written not in observed:
            yield replace(step, change=RegisterWrite(UNOBSERVED))
        else:
            yield step


class RegisterModel:
    """The `search.Model` of a tag. A value that only one step writes cannot return once it is overwritten."""

    initial: Value = None

    def __init__(self, steps: Iterable[RegisterStep]) -> None:
        writers: defaultdict[Value, int] = defaultdict(int)
        self._last_observed_at: dict[Value, float] = {}
        for step in steps:
            if step.change:
                writers[step.change.value] += 1
            if step.until < math.inf and not step.guard.is_negated and len(step.guard.values) == 1:
                (value,) = step.guard.values
                self._last_observed_at[value] = max(self._last_observed_at.get(value, -math.inf), step.since)
        self._unique = {value for value, count in writers.items() if count == 1 and value not in {None, UNOBSERVED}}

    def is_valid_read(self, state: Value, step: RegisterStep) -> bool:
        """Return whether the step is a read that is valid in `state`."""
        return step.change is None and step.guard.allows(state)

    def transitions(
        self, state: Value, step: RegisterStep, indeterminate: Callable[[], Sequence[tuple[int, RegisterStep]]]
    ) -> Iterator[Transition[Value]]:
        """Yield the possible transitions for the step.

        This searches backwards from the state that the step requires. It finds the indeterminate writes that could have
        produced that state, and then the states that those writes require.
        """
        change = step.change
        required = step.guard
        if required.allows(state):
            yield Transition(change.apply(state) if change else state)
            if change is None or change.only_if is None:
                return
            # The step deletes a manifest. An indeterminate write may have set the tag to that manifest just before. If
            # the tag points to it now, such a write may have replaced it instead.
            target = change.only_if
            required = only(target) if state != target else StateGuard(frozenset({None, target}))
        for used, before in _write_chains(state, required, indeterminate(), ()):
            yield Transition(change.apply(before) if change else before, used)

    def is_dead_end(self, state: Value, next_state: Value, horizon: float) -> bool:
        """Return whether the transition loses a value that cannot return and that a later step observes."""
        return state != next_state and state in self._unique and self._last_observed_at.get(state, -math.inf) > horizon


def _write_chains(
    state: Value, guard: StateGuard, indeterminate: Sequence[tuple[int, RegisterStep]], visited: tuple[Value, ...]
) -> Iterator[tuple[tuple[int, ...], Value]]:
    """Yield each chain of indeterminate writes that leads from `state` to a state that `guard` allows.

    Each result is (the positions of the writes, the final state).
    """
    for number, last in indeterminate:
        assert last.change is not None
        value = last.change.value
        if not guard.allows(value) or value in visited or value == state:
            continue
        if last.guard.allows(state):
            yield (number,), value
            continue
        others = [(position, step) for position, step in indeterminate if position != number]
        for used, _ in _write_chains(state, last.guard, others, (*visited, value)):
            yield (*used, number), value
