"""Decides from the recorded outcomes whether a scenario has met its conditions and its targets."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from bench.overload.monitor import Observations, Usage
from bench.overload.traffic import Outcome
from chaos.drills.load_clients import BadResponse, Docker

MAX_HOLD_SECONDS = 25.0
MAX_MEMORY_GROWTH = 1.1
# The log events with which a node reports a store, a member or one of its processes as failing.
FAILURE_EVENTS = (
    "store_check_failed",
    "store_abandoned",
    "push_quorum_failed",
    "leadership_given_up",
    "process_hung",
    "process_died",
    "process_crashed",
)


@dataclass(frozen=True)
class Verdict:
    """A statement and the figures that decide it. A missed condition fails the run, and a missed target does not."""

    statement: str
    is_met: bool
    figures: str
    is_target: bool = False

    @property
    def is_failure(self) -> bool:
        return not (self.is_met or self.is_target)

    def __str__(self) -> str:
        missed = "target missed" if self.is_target else "FAILED"
        met = "target met" if self.is_target else "passed"
        return f"{met if self.is_met else missed}: {self.statement} ({self.figures})"


def duration(outcomes: Iterable[Outcome], share: float = 0.5) -> float:
    """Return the time within which this share of the completed outcomes has ended, or NaN if there are none."""
    seconds = sorted(outcome.seconds for outcome in outcomes if outcome.is_completed)
    return seconds[min(int(len(seconds) * share), len(seconds) - 1)] if seconds else math.nan


def arrived_between(outcomes: Iterable[Outcome], start: float, end: float) -> list[Outcome]:
    return [outcome for outcome in outcomes if start <= outcome.arrived < end]


def completed_share(outcomes: Sequence[Outcome]) -> float:
    return sum(outcome.is_completed for outcome in outcomes) / len(outcomes)


def none_fails(subject: str, outcomes: Sequence[Outcome]) -> Verdict:
    """The condition that there are outcomes, and that all of them are completed."""
    failed = sum(not outcome.is_completed for outcome in outcomes)
    return Verdict(f"no {subject} fails", bool(outcomes) and not failed, f"{failed} of {len(outcomes)} failed")


def stays_healthy(pushes: Sequence[Outcome], seen: Observations) -> list[Verdict]:
    """The conditions that load costs no copy and no lease, and that nothing is taken for broken."""
    warned = sum(bool(push.warning) for push in pushes)
    logged_one_copy = seen.count_logged("push_has_one_copy")  # Real clients do not all show the warning.
    logged_failures = seen.count_logged(*FAILURE_EVENTS)
    ended_leases = seen.count_logged("lease_ended")
    return [
        Verdict("no push has one copy", not (warned or logged_one_copy), f"{warned} warned, {logged_one_copy} logged"),
        Verdict(
            "no store or member is reported as failing",
            not (seen.faults or logged_failures),
            f"{len(seen.faults)} times in a status, {logged_failures} in a log",
        ),
        Verdict("no lease ends", not ended_leases, f"{ended_leases} ended"),
        Verdict(
            "/readyz always passes",
            not seen.unready,
            f"{len(seen.unready)} failed, the slowest answer took {seen.slowest_probe_seconds:.2f} s",
        ),
    ]


def is_orderly_refusal(response: BadResponse) -> bool:
    """Return whether a response is the refusal that its client repeats, with `Retry-After`."""
    repeated_status = 503 if response.client == Docker.name else 429
    return response.status == repeated_status and response.has_retry_after


def refuses_in_order(responses: Sequence[BadResponse]) -> list[Verdict]:
    """The conditions on all failed attempts. A timeout or a broken connection is no orderly refusal."""
    others = sum(not is_orderly_refusal(response) for response in responses)
    longest = max((response.wait_seconds for response in responses), default=0.0)
    for_manifests = sum(response.subject == "manifest" for response in responses)
    return [
        Verdict(
            "every refusal is a 429, or a 503 for Docker, with Retry-After",
            not others,
            f"{others} of {len(responses)} are not",
        ),
        Verdict(
            f"every refusal comes within {MAX_HOLD_SECONDS:.0f} s",
            longest <= MAX_HOLD_SECONDS,
            f"the latest after {longest:.1f} s",
        ),
        Verdict("no manifest is refused", not for_manifests, f"{for_manifests} refused"),
    ]


def memory_is_level(usage: Sequence[Usage], seconds: float) -> Verdict:
    """Compare the peaks of the last two thirds of an overload. In the first third, the queues are still filling."""
    peaks = [
        max(sample.memory_bytes for sample in usage if sample.seconds <= seconds * third / 3) for third in (1, 2, 3)
    ]
    figures = ", ".join(f"{peak / 1e6:.0f}" for peak in peaks)
    return Verdict("memory stays level", peaks[2] <= MAX_MEMORY_GROWTH * peaks[1], f"peak MB by thirds: {figures}")
