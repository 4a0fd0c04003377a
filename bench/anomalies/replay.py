"""Feeds a trace to the detector in the controller's intervals, and compares the alarms with the labels."""

from __future__ import annotations

import statistics
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from itertools import groupby

from bench.anomalies.trace import START_MS, Attack, Trace
from consensus.state.events import Event
from node.features.identity.anomalies.detector import (
    DAY_MS,
    RELEASE_TAG,
    SIGNALS,
    TAG_EVENTS,
    WEEK_MS,
    ActivityDetector,
    Alarm,
)
from node.features.identity.anomalies.summary import summarize
from node.telemetry.audit import AuditRecord

INTERVAL_MS = 10_000


@dataclass(frozen=True)
class Evaluation:
    """The result for one trace.

    Attributes:
        delays: For each attack, the seconds until an alarm with its kind and its principal, or None without one.
        false_alarms: The alarms for principals that were not being attacked at the time.
        principal_days: The sum, over the days after the learning period, of the principals that had appeared by then.
    """

    delays: dict[Attack, float | None]
    false_alarms: list[Alarm]
    days: float
    principal_days: float


def _time_ms(record: AuditRecord) -> int:
    return round(1000 * datetime.fromisoformat(record.time).timestamp())


def replay(trace: Trace, detector: ActivityDetector) -> Iterator[tuple[int, Alarm]]:
    """Yield each alarm with its time."""
    tags = defaultdict[tuple[str, str], list[Event]](list)
    for interval, group in groupby([*trace.history, *trace.records], lambda each: _time_ms(each) // INTERVAL_MS):
        now_ms = (interval + 1) * INTERVAL_MS
        records = [*group]
        alarms = list[Alarm]()
        for each in records:
            if each.type.startswith("tag.") and RELEASE_TAG.fullmatch(each.tag):
                origin = (each.principal, each.address, each.region)
                subject = (each.repository, each.tag)
                event = Event(
                    0, 0, _time_ms(each), each.type, *origin, *subject, each.digest, each.previous, "", "", b""
                )
                if each.type == "tag.set" and now_ms > START_MS:
                    alarms += detector.observe_tag(event, tags[subject][:TAG_EVENTS], 0)
                tags[subject].insert(0, event)
        for summary in summarize(each for each in records if now_ms > START_MS and not each.type.startswith("blob.")):
            alarms += detector.observe(summary, now_ms)
        yield from ((now_ms, alarm) for alarm in alarms)


def evaluate(trace: Trace, learning_ms: int = WEEK_MS) -> Evaluation:
    """Replay a trace with a new detector."""
    detector = ActivityDetector({}, learning_ms)
    delays = dict[Attack, float | None].fromkeys(trace.attacks)
    false_alarms = []
    for time_ms, alarm in replay(trace, detector):
        own = (each for each in trace.attacks if each.principal == alarm[1])
        attacks = [each for each in own if each.start_ms <= time_ms <= each.end_ms + 2 * INTERVAL_MS]
        false_alarms += [] if attacks else [alarm]
        for attack in attacks:
            if attack.kind == alarm[0] and delays[attack] is None:
                delays[attack] = (time_ms - attack.start_ms) / 1000

    start_ms = START_MS + learning_ms
    end_ms = START_MS + trace.days * DAY_MS
    observed_ms = sum(end_ms - max(start_ms, each.first_ms) for each in detector.profiles.values())
    return Evaluation(delays, false_alarms, (end_ms - start_ms) / DAY_MS, observed_ms / DAY_MS)


def format_results(results: Sequence[Evaluation]) -> str:
    """Return tables of the detection by kind and by variant, and of the false alarms."""
    attacks = sorted(
        ((attack, delay) for each in results for attack, delay in each.delays.items()),
        key=lambda each: (SIGNALS.index(each[0].kind), each[0].is_subtle, each[0].variant),
    )
    false = Counter(signal for each in results for signal, _, _ in each.false_alarms)
    principal_days = sum(each.principal_days for each in results)
    days = sum(each.days for each in results)
    lines = ["| kind | plain attacks detected | subtle attacks detected | false alarms | per principal and day |"]
    lines.append("| --- | ---: | ---: | ---: | ---: |")
    for kind in (*SIGNALS, "all"):
        own = [(attack.is_subtle, delay) for attack, delay in attacks if kind in (attack.kind, "all")]
        plain, subtle = (_share([delay for is_subtle, delay in own if is_subtle == flag]) for flag in (False, True))
        count = false.total() if kind == "all" else false[kind]
        lines.append(f"| {kind} | {plain} | {subtle} | {count} | {count / principal_days:.4f} |")

    lines += ["", f"That is {false.total() / days:.1f} false alarms per day for the whole cluster.", ""]
    lines += ["| kind | attack | subtle | detected | median delay (min) |", "| --- | --- | --- | ---: | ---: |"]
    for (kind, is_subtle, variant), group in groupby(attacks, lambda e: (e[0].kind, e[0].is_subtle, e[0].variant)):
        delays = [delay for _, delay in group]
        found = [each / 60 for each in delays if each is not None]
        median = f"{statistics.median(found):.0f}" if found else "-"
        lines.append(f"| {kind} | {variant} | {'yes' if is_subtle else 'no'} | {_share(delays)} | {median} |")
    return "\n".join(lines)


def _share(delays: Sequence[float | None]) -> str:
    return f"{sum(each is not None for each in delays)} of {len(delays)}"
