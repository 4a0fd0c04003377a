"""Validates a history against the model.

A search for a linearization would be too slow for an hour of calls that span repositories. As etcd's robustness tests
do with its watch, the validation takes the order of the writes from the events, and then verifies that order:

1. Each change must be what the model does for one call, or what retention or the cache may do. A call with an unknown
   outcome has therefore taken effect if, and only if, it has events.
2. Each other response must be right in some state that was current during its call.
3. A call that starts after another has ended must not take effect in an earlier state.

Each read takes the earliest state that fits. That leaves the most states to later calls, so no backtracking is needed.
"""

from __future__ import annotations

import heapq
import math
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from itertools import accumulate, groupby

from chaos.checkers.finding import Finding
from chaos.system import scenario
from chaos.system.history import Call, Event, SystemHistory
from chaos.system.model import Model, State, apply_call


class Replay:
    """The states through which the events lead. A position is an index into `states`.

    Attributes:
        positions: The position of the state that each call has produced, by the call's number.
        findings: The changes that the model does not allow.
    """

    def __init__(self, history: SystemHistory) -> None:
        self.model = Model(history)
        self.states = [State()]
        self.log_indexes = [0]
        self.positions: dict[int, int] = {}
        self.findings: list[Finding] = []
        self._published = history.published

        calls = {call.address: call for call in history.calls}
        for index, grouped in groupby(filter(_changes_state, history.events), lambda event: event.index):
            events = list(grouped)
            call = calls.get(events[0].address)
            after = _apply_events(self.states[-1], events, call)
            if call:
                self.findings += self._check_write(call, after, events[0])
                self.positions[call.number] = len(self.states)
            else:
                self.findings += self._check_background(events)
            self.states.append(after)
            self.log_indexes.append(index)

    def state_at(self, log_index: int) -> State:
        """Return the state after a log entry."""
        return self.states[bisect_right(self.log_indexes, log_index) - 1]

    def _check_write(self, call: Call, after: State, event: Event) -> Iterator[Finding]:
        before = self.states[-1]
        subject = f"log entry {event.index}"
        if event.actor not in (f"robot:{call.account}", f"robot:{call.account}/{call.account}"):
            yield Finding("wrong-actor", subject, f"{event.actor} is recorded for {call}")
        if not call.is_ok and not call.is_unknown:
            yield Finding("refused-write-applied", subject, str(call))
        if refusal := self.model.refusal(before, call):
            yield Finding(refusal.rule, subject, f"this call took effect, but had to be refused: {call}")

        if call.kind == "delete-repository":  # A deletion can take several entries.
            is_subset = after.tags(call.repository).items() <= before.tags(call.repository).items()
            is_right = is_subset and apply_call(before, call) == apply_call(after, call)
        else:
            is_right = apply_call(before, call) == after and call.number not in self.positions
        if not is_right:
            yield Finding("wrong-effect", subject, f"the events differ from a single execution of {call}")

    def _check_background(self, events: Sequence[Event]) -> Iterator[Finding]:
        for event in events:
            subject = f"log entry {event.index}"
            is_cached = event.repository == scenario.CACHE and event.digest in self._published.get(event.tag, ())
            if (event.actor, event.type) == ("system:retention", "tag.deleted"):
                if event.tag not in self.states[-1].expired_tags(event.repository):
                    yield Finding("retention", subject, f"{event.repository}:{event.tag} had to be kept")
            elif (event.actor, event.type) != ("system:upstream", "tag.set") or not is_cached:
                yield Finding("unexplained-change", subject, str(event))


def _changes_state(event: Event) -> bool:
    changes_tags = event.type in ("tag.set", "tag.deleted", "repository.renamed")
    return (changes_tags and event.repository != scenario.CANARY) or event.resource in scenario.RULE_VALUES


def _apply_events(state: State, events: Sequence[Event], call: Call | None) -> State:
    for event in events:
        if event.tag:
            state = state.with_tag(event.repository, event.tag, event.digest if event.type == "tag.set" else "")
        elif event.type == "repository.renamed":  # The entry's second event reports the same rename under the new name.
            return state.renamed(event.repository, event.other_repository)
        elif event.resource and call:
            state = state.with_rule(event.resource, call.value)
    return state


class _WriteTimes:
    """The limits that the times of the writes put on the positions that other calls can observe."""

    def __init__(self, calls: Sequence[Call], replay: Replay) -> None:
        starts = [0.0] * len(replay.states)
        ends = [math.inf] * len(replay.states)
        for call in calls:
            if position := replay.positions.get(call.number):
                starts[position] = call.start
                ends[position] = call.end if call.is_ok else math.inf
        self._latest_start = list(accumulate(starts, max))
        self._earliest_end = list(accumulate(reversed(ends), min))[::-1]

    def acknowledged(self, time: float) -> int:
        """Return the position of the last write that was acknowledged before a time."""
        return max(0, bisect_left(self._earliest_end, time) - 1)

    def possible(self, time: float) -> int:
        """Return the last position that contains no write which started after a time."""
        return bisect_right(self._latest_start, time) - 1


def validate(history: SystemHistory) -> list[Finding]:
    """Return the violations in a history. It may be that of a run in progress."""
    replay = Replay(history)
    findings = [*replay.findings, *_check_order(history, replay), *_check_limits(history), *_check_webhooks(history)]
    for repository, digest in history.mirrored:
        if repository == scenario.PRODUCTION and digest not in replay.model.signed:
            findings.append(Finding("admission", f"{repository}@{digest}", "the mirror copied an unsigned image"))
    return findings


def _check_order(history: SystemHistory, replay: Replay) -> Iterator[Finding]:
    times = _WriteTimes(history.calls, replay)
    running: list[tuple[float, int]] = []  # A heap of the ends and positions of calls.
    observed = 0  # The highest position of any call that has ended.
    for call in sorted(history.calls, key=lambda call: call.start):
        while running and running[0][0] < call.start:
            observed = max(observed, heapq.heappop(running)[1])

        written = replay.positions.get(call.number)
        if written:
            if written <= observed:
                yield Finding("linearizability", f"call {call.number}", f"it precedes an earlier call: {call}")
            if call.is_ok:
                heapq.heappush(running, (call.end, written))
        elif not call.is_unknown and call.end < history.complete_until:
            is_linearizable = _is_linearizable(call)
            first = observed if is_linearizable else times.acknowledged(call.start - (call.stale or 0))
            candidates = range(first, times.possible(call.end) + 1)
            fitting = (position for position in candidates if replay.model.allows(replay.states[position], call))
            earliest = next(fitting, None)
            if earliest is None:
                yield _wrong_response(replay, call, first)
            elif is_linearizable:
                heapq.heappush(running, (call.end, earliest))


def _is_linearizable(call: Call) -> bool:
    """Return false for a stale read, and for a probe of a rule, which must only reflect all acknowledged changes."""
    return call.stale is None and call.account != scenario.GUEST and call.repository != scenario.HELD


def _wrong_response(replay: Replay, call: Call, position: int) -> Finding:
    state = replay.states[position]
    if call.status >= 500:
        anomaly = "server-error"
    elif refusal := replay.model.refusal(state, call):
        anomaly = refusal.rule
    elif call.is_ok and apply_call(state, call) != state:
        anomaly = "lost-write"
    elif call.kind in ("pull", "list") and call.status in (200, 404):
        anomaly = "linearizability"
    else:
        anomaly = "missing-blob" if call.kind == "pull-blob" and call.status == 404 else "unexpected-refusal"
    detail = f"no state from log entry {replay.log_indexes[position]} on explains {call}"
    return Finding(anomaly, f"call {call.number}", detail)


def _check_limits(history: SystemHistory) -> Iterator[Finding]:
    for call in history.calls:
        if call.is_ok and (call.stale or 0) > scenario.MAX_STALE_SECONDS + 1:  # The header is rounded up.
            yield Finding("too-stale", f"call {call.number}", str(call))

        is_throttled = call.status == 429 and call.repository != scenario.BATCH
        if is_throttled and not any(fault.overlaps(call.start, call.end) for fault in history.faults):
            yield Finding("isolation", f"call {call.number}", f"a quiet project was throttled: {call}")


def webhook_cursors(history: SystemHistory, webhook: str) -> list[int]:
    """Return the cursors of the events that the webhook "all", or that of a project, must receive."""
    changes = [event for event in history.events if event.type.startswith("tag.") and not _is_from_drill(event)]
    return [int(event.cursor) for event in changes if webhook in ("all", scenario.project_of(event.repository))]


def _is_from_drill(event: Event) -> bool:
    return event.resource.startswith("DrillRun/")


def _check_webhooks(history: SystemHistory) -> Iterator[Finding]:
    """Check that, apart from repetitions, each webhook has received a prefix of its events."""
    for webhook, cursors in history.deliveries.items():
        for received, expected in zip(dict.fromkeys(cursors), webhook_cursors(history, webhook), strict=False):
            if received != expected:
                yield Finding("webhook", webhook, f"event {received} arrived in place of event {expected}")
                break
