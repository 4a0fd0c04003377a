"""Computes recovery times, recovery points and the verdict from the record of a run. Does no I/O.

Recorded times are seconds on the runner's monotonic clock. The times in a `DrillReport` count from the run's start.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import NamedTuple

import msgspec

from chaos.drills.probes import KINDS, Attempt, CanaryImage, MissingPart, ProbeKind
from chaos.drills.routing import Move
from chaos.drills.spec import Drill, Fault

GAP_SECONDS = 1.0  # A longer time without a success is an outage, and a shorter time with successes does not end one.
MAX_LISTED = 100
PHASES: Mapping[ProbeKind, tuple[str, ...]] = {
    "pull": ("dns", "detection", "election", "lease_expiry"),  # A pull needs a reachable region, but rarely a leader.
    "push": ("detection", "election", "lease_expiry", "dns"),
}

_MILESTONE_OF_TRANSITION = {"leader_lost": "detection", "leader_elected": "election", "lease_expired": "lease_expiry"}

Missing = Mapping[CanaryImage, MissingPart]


@dataclass(slots=True)
class FaultRecord:
    """The observations of one fault. `transitions` has the time and type of each one that the other regions saw."""

    title: str
    regions: tuple[str, ...]
    start: float
    end: float = math.inf  # When the reversal began.
    failback_end: float | None = None
    transitions: list[tuple[float, str]] = field(default_factory=list)
    missing: Missing = field(default_factory=dict)
    definition: Fault | None = None
    diagnosis: str = ""  # What the cluster has reported about a partial failure.
    diagnosed_at: float | None = None
    repaired_at: float | None = None


@dataclass(slots=True)
class RunRecord:
    """The observations of a whole drill. `lost` holds the images that were still missing at the end."""

    start: float
    end: float = math.inf
    faults: list[FaultRecord] = field(default_factory=list)
    attempts: Sequence[Attempt] = ()
    moves: Mapping[str, Sequence[Move]] = field(default_factory=dict)
    acknowledged_pushes: int = 0
    lost: Missing = field(default_factory=dict)
    checked_operations: int = 0
    anomalies: Sequence[str] = ()
    errors: list[str] = field(default_factory=list)


class ClientOutage(NamedTuple):
    """A time in which one client had no successful request of one kind."""

    client: str
    start: float
    end: float

    @property
    def seconds(self) -> float:
        """The duration of the outage."""
        return self.end - self.start


class Recovery(msgspec.Struct, frozen=True):
    """The longest outage of any client, and its seconds by phase. `client` is "" if there was no outage.

    `seconds` is null if the fault was aborted before any outage.
    """

    seconds: float | None = 0.0
    client: str = ""
    phases: dict[str, float] = {}


class FaultResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one fault. `milestones` counts seconds from the fault, and the failback from its reversal."""

    title: str
    regions: tuple[str, ...]
    start: float
    end: float
    milestones: dict[str, float]
    rto: dict[ProbeKind, Recovery]
    failback_seconds: float | None
    failback_outage_seconds: dict[ProbeKind, float | None]
    diagnosis: str = ""
    diagnosis_seconds: float | None = None
    reroute_seconds: float | None = None
    repair_seconds: float | None = None


class RecoveryPoint(msgspec.Struct, frozen=True, kw_only=True):
    """The acknowledged pushes that could not be pulled during a fault or afterwards.

    The figures are null if the drill has neither found a loss nor completed its checks.

    Attributes:
        lost_blobs: The number of the unavailable blobs that were still unavailable at the end.
        seconds: How long before its fault the oldest of those pushes was acknowledged.
        images: Up to 100 of them, each with its `tag`, `blob`, the `region` of its push and the `missing` part.
    """

    acknowledged_pushes: int
    lost_tags: int | None
    unavailable_blobs: int | None
    lost_blobs: int | None
    seconds: float | None
    images: list[dict[str, str]]


class ObjectiveResult(msgspec.Struct, frozen=True):
    """One objective. `measured` is null if the drill ended before it could be measured."""

    name: str
    limit: float
    measured: float | None
    passed: bool


class DrillReport(msgspec.Struct, frozen=True, kw_only=True):
    """The content of `report.json`. docs/reference/drills.md describes it. A figure that was not measured is null."""

    drill: str
    passed: bool
    started: str
    seconds: float
    target: dict[str, str]
    rto_seconds: dict[ProbeKind, float | None]
    rpo: RecoveryPoint
    requests: int
    error_rate: float | None
    stale_pulls: int
    failback_seconds: float | None
    objectives: list[ObjectiveResult]
    faults: list[FaultResult]
    checked_operations: int
    anomalies: list[str]
    request_errors: dict[str, int]
    errors: list[str]
    definition: Drill


def find_outages(attempts: Iterable[Attempt], client: str, start: float, end: float) -> list[ClientOutage]:
    """Return the gaps between a client's successes that are too long or contain a failure. Close gaps are merged."""
    own = [attempt for attempt in attempts if attempt.client == client]
    successes = sorted(attempt.end for attempt in own if not attempt.error and start < attempt.end < end)
    failures = [attempt for attempt in own if attempt.error]

    outages: list[ClientOutage] = []
    for before, after in pairwise([start, *successes, end]):
        # A request that began before the gap may have hung on a region that the client has already left.
        has_failure = any(before <= failure.start and failure.end <= after for failure in failures)
        if after - before <= GAP_SECONDS and not has_failure:
            continue
        if outages and before - outages[-1].end < GAP_SECONDS:
            outages[-1] = outages[-1]._replace(end=after)
        else:
            outages.append(ClientOutage(client, before, after))
    return outages


def split_outage(outage: ClientOutage, phases: Sequence[str], ends: Mapping[str, float]) -> dict[str, float]:
    """Attribute each second of an outage to the first of the `phases` that had not ended, or else to "other".

    A phase that did not end within the outage was not needed for the recovery, and gets no time.
    """
    shares = {}
    cursor = outage.start
    for phase in phases:
        was_needed = cursor < ends.get(phase, math.inf) <= outage.end
        end = ends[phase] if was_needed else cursor
        shares[phase] = round(end - cursor, 2)
        cursor = end
    return shares | {"other": round(outage.end - cursor, 2)}


def _milestones(fault: FaultRecord, until: float) -> dict[str, float]:
    """Return when the loss of the leader was noticed, its successor was elected, and the old leases ended."""
    milestones: dict[str, float] = {}
    for time, transition in sorted(fault.transitions):
        if not fault.start <= time <= until:
            continue
        name = _MILESTONE_OF_TRANSITION[transition]
        is_late_detection = name == "detection" and "election" in milestones
        if not is_late_detection:
            milestones.setdefault(name, time)
    return milestones


def _first_moves(run: RunRecord, start: float, end: float) -> dict[str, float]:
    """Return the time of each client's first move to another region between `start` and `end`."""
    moved_at: dict[str, float] = {}
    for client, moves in run.moves.items():
        for move in moves:
            if start <= move.time <= end:
                moved_at.setdefault(client, move.time)
    return moved_at


def _rerouted_at(run: RunRecord, fault: FaultRecord, end: float) -> float | None:
    """Return when the last client left the regions of a fault, or None if there was none, or one was there at `end`."""
    times = []
    for moves in run.moves.values():
        earlier = [move for move in moves if move.time <= end]
        if earlier and earlier[-1].region in fault.regions:
            return None
        times += [after.time for before, after in pairwise(earlier) if before.region in fault.regions]
    return max((time for time in times if time >= fault.start), default=None)


def _seconds_since(start: float, time: float | None) -> float | None:
    return None if time is None else round(time - start, 2)


def _longest(durations: Sequence[float | None]) -> float | None:
    """Return the longest duration, or None unless there is at least one and all were measured."""
    measured = [seconds for seconds in durations if seconds is not None]
    return max(measured) if measured and len(measured) == len(durations) else None


def _outages_of_all_clients(run: RunRecord, kind: ProbeKind, start: float, end: float) -> list[ClientOutage]:
    attempts = [attempt for attempt in run.attempts if attempt.kind == kind]
    outages = []
    for client in run.moves:
        outages += find_outages(attempts, client, start, end)
    return outages


def _is_complete(run: RunRecord, fault: FaultRecord) -> bool:
    """Return whether a fault was observed until the recovery. Otherwise its real outage can be longer."""
    return not run.errors or fault.failback_end is not None


def _fault_result(run: RunRecord, fault: FaultRecord, until: float) -> FaultResult:
    """Measure one fault. `until` is the start of the next fault, or the end of the probes."""
    end = min(fault.end, until)
    moved_at = _first_moves(run, fault.start, end)

    rto = dict.fromkeys(KINDS, Recovery(0.0 if _is_complete(run, fault) else None))
    failback = dict[ProbeKind, float | None]()
    recovered_at = end
    for kind in KINDS:
        outages = _outages_of_all_clients(run, kind, fault.start, until)
        seconds_in_failback = [outage.seconds for outage in outages if outage.start >= end]
        has_failback = bool(seconds_in_failback) or fault.failback_end is not None
        failback[kind] = round(max(seconds_in_failback, default=0), 2) if has_failback else None

        during_fault = [outage for outage in outages if outage.start < end]
        if during_fault:
            worst = max(during_fault, key=lambda outage: outage.seconds)
            phase_ends = _milestones(fault, worst.end) | {"dns": moved_at.get(worst.client, math.inf)}
            phases = split_outage(worst, PHASES[kind], phase_ends)
            rto[kind] = Recovery(round(worst.seconds, 2), worst.client, phases)
            recovered_at = max(recovered_at, worst.end)

    milestones = _milestones(fault, recovered_at)
    if moved_at:
        milestones["dns"] = max(moved_at.values())

    return FaultResult(
        title=fault.title,
        regions=fault.regions,
        start=round(fault.start - run.start, 2),
        end=round(end - run.start, 2),
        milestones={name: round(time - fault.start, 2) for name, time in milestones.items()},
        rto=rto,
        failback_seconds=_seconds_since(end, fault.failback_end),
        failback_outage_seconds=failback,
        diagnosis=fault.diagnosis,
        diagnosis_seconds=_seconds_since(fault.start, fault.diagnosed_at),
        reroute_seconds=_seconds_since(fault.start, _rerouted_at(run, fault, end)),
        repair_seconds=_seconds_since(fault.start, fault.repaired_at),
    )


def _recovery_point(run: RunRecord) -> RecoveryPoint:
    checks = [(fault.start, fault.missing) for fault in run.faults]
    last_fault_start = run.faults[-1].start if run.faults else run.end
    checks.append((last_fault_start, run.lost))

    missing = dict[CanaryImage, str]()
    seconds = 0.0
    for fault_start, found in checks:
        for image, part in found.items():
            if image not in missing:
                # A push can be acknowledged while the fault is being injected, and must not count as no loss.
                seconds = max(seconds, fault_start - image.pushed_at, 0.01)
            if missing.get(image) != "tag":
                missing[image] = part

    parts = Counter(missing.values())
    no_loss = 0 if run.faults and not run.errors else None
    return RecoveryPoint(
        acknowledged_pushes=run.acknowledged_pushes,
        lost_tags=parts["tag"] or no_loss,
        unavailable_blobs=parts["blob"] or no_loss,
        lost_blobs=sum(part == "blob" for part in run.lost.values()) or no_loss,
        seconds=round(seconds, 2) if missing or no_loss is not None else None,
        images=[
            {"tag": image.tag, "blob": image.layer, "region": image.route.region, "missing": part}
            for image, part in [*missing.items()][:MAX_LISTED]
        ],
    )


def _reaction_times(run: RunRecord, results: Sequence[FaultResult]) -> dict[str, float | None]:
    """Return the longest times in which the cluster has reacted, over the faults to which each one applies."""
    diagnoses = []
    repairs = []
    for fault, result in zip(run.faults, results, strict=True):
        if fault.definition and fault.definition.is_partial_failure:
            diagnoses.append(result.diagnosis_seconds)
        if fault.definition and fault.definition.action == "hang":
            repairs.append(result.repair_seconds)

    return {
        "diagnosis_seconds": _longest(diagnoses),
        "reroute_seconds": _longest([result.reroute_seconds for result in results]),
        "repair_seconds": _longest(repairs),
    }


def analyze(drill: Drill, run: RunRecord, started: str, target: dict[str, str]) -> DrillReport:
    """Measure a run and judge it. It passes if it had no errors, met every objective, and was linearizable.

    A run in which no fault was injected does not pass, and has no objectives to judge.
    """
    ends = [*(fault.start for fault in run.faults[1:]), run.end]
    faults = [_fault_result(run, fault, until) for fault, until in zip(run.faults, ends, strict=False)]
    rpo = _recovery_point(run)
    errors = Counter(attempt.error for attempt in run.attempts if attempt.error)
    is_recovered = all(_is_complete(run, fault) for fault in run.faults)
    rto = {kind: _longest([fault.rto[kind].seconds for fault in faults]) if is_recovered else None for kind in KINDS}
    failback = max((fault.failback_seconds for fault in faults if fault.failback_seconds is not None), default=None)
    error_rate = errors.total() / len(run.attempts) if run.attempts else None

    measured: dict[str, float | None] = {
        "pull_rto_seconds": rto["pull"],
        "push_rto_seconds": rto["push"],
        "rpo_seconds": rpo.seconds,
        "lost_tags": rpo.lost_tags,
        "lost_blobs": rpo.lost_blobs,
        "unavailable_blobs": rpo.unavailable_blobs,
        "error_rate": error_rate,
        "failback_seconds": failback,
        "failed_pulls": sum(attempt.kind == "pull" and bool(attempt.error) for attempt in run.attempts),
        **_reaction_times(run, faults),
        "anomalies": len(run.anomalies),
    }
    limits = msgspec.structs.asdict(drill.objectives) | {"anomalies": 0}

    objectives = []
    for name, limit in limits.items():
        value = measured[name]
        is_judged = bool(faults) or (name == "anomalies" and bool(value))
        if limit is not None and is_judged:
            objectives.append(ObjectiveResult(name, limit, value, passed=value is not None and value <= limit))

    return DrillReport(
        drill=drill.name,
        passed=bool(faults) and not run.errors and all(objective.passed for objective in objectives),
        started=started,
        seconds=round(run.end - run.start, 2),
        target=target,
        rto_seconds=rto,
        rpo=rpo,
        requests=len(run.attempts),
        error_rate=error_rate,
        stale_pulls=sum(attempt.stale for attempt in run.attempts),
        failback_seconds=failback,
        objectives=objectives,
        faults=faults,
        checked_operations=run.checked_operations,
        anomalies=list(run.anomalies),
        request_errors=dict(errors.most_common(10)),
        errors=run.errors,
        definition=drill,
    )
