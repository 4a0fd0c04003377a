"""Turns the observations of a running drill into the events that the cluster stores. Does no I/O."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence

from chaos.drills.analysis import GAP_SECONDS, ClientOutage, RunRecord, find_outages
from chaos.drills.probes import KINDS, Attempt, ProbeKind
from chaos.drills.routing import Move
from node.features.operations.drills.schemas import MAX_EVENTS, MAX_TITLE_LENGTH, DrillEvent, DrillEventType

SETTLE_SECONDS = 2 * GAP_SECONDS  # Until this long after its end, an outage can still be merged with the next one.
_PLURALS = {"pull": "pulls", "push": "pushes"}


def probe_name(client: str, kind: ProbeKind) -> str:
    """Return a name such as "eu pulls"."""
    return f"{client} {_PLURALS[kind]}"[-MAX_TITLE_LENGTH:]


class Timeline:
    """The events of one run. All arguments that are times, and `start`, are seconds on the monotonic clock."""

    def __init__(self, start: float) -> None:
        self.start = start
        self._events: list[DrillEvent] = []
        self._settled_until: dict[str, float] = {}  # By probe. The earlier attempts have all of their events.
        self._failing: set[str] = set()
        self._seen_moves: dict[str, int] = {}

    @property
    def events(self) -> tuple[DrillEvent, ...]:
        """Up to MAX_EVENTS events in the order of their times."""
        return tuple(sorted(self._events, key=lambda event: event.seconds))

    def add(
        self, time: float, event_type: DrillEventType, text: str, probe: str = "", failed_requests: int | None = None
    ) -> None:
        """Add an event, unless the timeline is full."""
        seconds = round(max(0.0, time - self.start), 2)
        if len(self._events) < MAX_EVENTS - 1:
            self._events.append(DrillEvent(seconds, event_type, text[:MAX_TITLE_LENGTH], probe, failed_requests))
        elif len(self._events) < MAX_EVENTS:
            self._events.append(DrillEvent(seconds, "phase", "the timeline is full, so later events are omitted"))

    def observe_moves(self, client: str, moves: Sequence[Move]) -> None:
        """Add a client's new changes of region. Its first move only names the region in which it began."""
        for move in moves[self._seen_moves.get(client, 1) :]:
            self.add(move.time, "moved", f"the client {client} now uses {move.region}")
        self._seen_moves[client] = len(moves)

    def observe_attempts(self, client: str, attempts: Sequence[Attempt], run: RunRecord, now: float) -> None:
        """Add a client's new outages and recoveries, as the report defines them. `attempts` are sorted by their end."""
        until = min(now, run.end)
        for kind in KINDS:
            probe = probe_name(client, kind)
            since = self._settled_until.get(probe, run.start)
            first = bisect_right(attempts, since, key=lambda attempt: attempt.end)
            recent = [attempt for attempt in attempts[first:] if (attempt.client, attempt.kind) == (client, kind)]
            subject = f"{_PLURALS[kind]} of the client {client}"

            outages = find_outages(recent, client, since, until)
            if not outages:
                successes = [attempt.end for attempt in recent if not attempt.error and attempt.end < until]
                self._settled_until[probe] = max(successes, default=since)

            for outage in outages:
                if probe not in self._failing:
                    self._failing.add(probe)
                    self.add(outage.start, "failing", f"{subject} fail or hang", probe)

                is_settled = now >= min(run.end, outage.end + SETTLE_SECONDS)
                if outage.end == until or not is_settled:
                    break
                self._failing.remove(probe)
                self._settled_until[probe] = outage.end
                text = f"{subject} succeed again after {outage.seconds:.1f} s"
                self.add(outage.end, "recovered", text, probe, _count_failures(recent, outage))


def _count_failures(attempts: Sequence[Attempt], outage: ClientOutage) -> int:
    return sum(attempt.start < outage.end and attempt.end > outage.start for attempt in attempts if attempt.error)
