"""Feeds a trace to the detector in the controller's intervals, and compares the alarms with the labels."""

from __future__ import annotations

import statistics
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from itertools import groupby

from bench.anomalies.trace import START_MS, Attack, Trace
from consensus.state.commands.usage import DAY_MS
from consensus.state.read.events import Event
from node.features.identity.anomalies.detector import (
    RELEASE_TAG,
    SIGNALS,
    TAG_EVENTS,
    WEEK_MS,
    ActivityAlarm,
    ActivityDetector,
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
    false_alarms: list[ActivityAlarm]
    days: float
    principal_days: float


def _time_ms(record: AuditRecord) -> int:
    return round(1000 * datetime.fromisoformat(record.time).timestamp())


def replay(trace: Trace, detector: ActivityDetector) -> Iterator[tuple[int, ActivityAlarm]]:
    """Yield each alarm with its time."""
    tags = defaultdict[tuple[str, str], list[Event]](list)
    for interval, group in groupby([*trace.history, *trace.records], lambda record: _time_ms(record) // INTERVAL_MS):
        now_ms = (interval + 1) * INTERVAL_MS
        records = [*group]
        alarms = list[ActivityAlarm]()
        for record in records:
            if record.type.startswith("tag.") and RELEASE_TAG.fullmatch(record.tag):
                origin = (record.principal, record.address, record.region)
                subject = (record.repository, record.tag)
                targets = (record.digest, record.previous)
                event = Event(0, 0, _time_ms(record), record.type, *origin, *subject, *targets, "", "", "", b"")
                if record.type == "tag.set" and now_ms > START_MS:
                    alarms += detector.observe_tag(event, tags[subject][:TAG_EVENTS], 0)
                tags[subject].insert(0, event)
        activity = (record for record in records if now_ms > START_MS and not record.type.startswith("blob."))
        for summary in summarize(activity):
            alarms += detector.observe(summary, now_ms)
        yield from ((now_ms, alarm) for alarm in alarms)


def evaluate(trace: Trace, learning_ms: int = WEEK_MS) -> Evaluation:
    """Replay a trace with a new detector."""
    detector = ActivityDetector({}, learning_ms)
    delays = dict[Attack, float | None].fromkeys(trace.attacks)
    false_alarms = []
    for time_ms, alarm in replay(trace, detector):
        signal, principal, *_ = alarm
        own = (attack for attack in trace.attacks if attack.principal == principal)
        attacks = [attack for attack in own if attack.start_ms <= time_ms <= attack.end_ms + 2 * INTERVAL_MS]
        if not attacks:
            false_alarms.append(alarm)
        for attack in attacks:
            if attack.kind == signal and delays[attack] is None:
                delays[attack] = (time_ms - attack.start_ms) / 1000

    start_ms = START_MS + learning_ms
    end_ms = START_MS + trace.days * DAY_MS
    observed_ms = sum(end_ms - max(start_ms, profile.first_ms) for profile in detector.profiles.values())
    return Evaluation(delays, false_alarms, (end_ms - start_ms) / DAY_MS, observed_ms / DAY_MS)


def format_results(results: Sequence[Evaluation]) -> str:
    """Return tables of the detection by kind and by variant, and of the false alarms."""
    attacks: list[tuple[Attack, float | None]] = []
    false = Counter[str]()
    for result in results:
        attacks += result.delays.items()
        false.update(alarm.signal for alarm in result.false_alarms)
    principal_days = sum(result.principal_days for result in results)
    days = sum(result.days for result in results)
    lines = ["| kind | plain attacks detected | subtle attacks detected | false alarms | per principal and day |"]
    lines.append("| --- | ---: | ---: | ---: | ---: |")
    for kind in (*SIGNALS, "all"):
        own = [(attack.is_subtle, delay) for attack, delay in attacks if kind in (attack.kind, "all")]
        plain, subtle = (_share([delay for is_subtle, delay in own if is_subtle == flag]) for flag in (False, True))
        count = false.total() if kind == "all" else false[kind]
        lines.append(f"| {kind} | {plain} | {subtle} | {count} | {count / principal_days:.4f} |")

    lines += ["", f"That is {false.total() / days:.1f} false alarms per day for the whole cluster.", ""]
    lines += ["| kind | attack | subtle | detected | median delay (min) |", "| --- | --- | --- | ---: | ---: |"]
    by_variant = defaultdict[tuple[int, bool, str], list[float | None]](list)
    for attack, delay in attacks:
        by_variant[SIGNALS.index(attack.kind), attack.is_subtle, attack.variant].append(delay)

    for (position, is_subtle, variant), delays in sorted(by_variant.items()):
        kind = SIGNALS[position]
        found = [delay / 60 for delay in delays if delay is not None]
        median = f"{statistics.median(found):.0f}" if found else "-"
        lines.append(f"| {kind} | {variant} | {'yes' if is_subtle else 'no'} | {_share(delays)} | {median} |")
    return "\n".join(lines)


def _share(delays: Sequence[float | None]) -> str:
    return f"{sum(delay is not None for delay in delays)} of {len(delays)}"
