"""Decides the health checks of the supervised processes. Does no I/O.

A check fails while its process is silent, while a hung process is being replaced, and while the process keeps failing.
A single restart is not a failure.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from node.health.checks import PASSED, Outcome
from node.supervisor.silence import SILENT_SECONDS, Silence
from node.supervisor.startup import START_ATTEMPTS

STABLE_SECONDS = 20.0  # The exit of a process that was up for this long does not continue a series of failures.
WARNING_SECONDS = 300.0  # The duration of the warning after a hung process was replaced.

_TITLES = {"metadata": "the metadata server", "replicator": "the replicator", "maintenance": "the maintenance process"}
_HUNG_CURE = (
    "The supervisor replaces the process, and logs its stacks as process_hung. If that does not help, check the disks "
    "of the node and restart it."
)
_REPLACED_CURE = "Read the stacks in the log event process_hung, and report them if the process hangs again."
_FAILING_CURE = "Remove that cause. The supervisor keeps restarting the process, and logs each exit as process_died."


class ProcessHealth:
    """The health of one supervised process across its runs. Times are seconds on the monotonic clock.

    Attributes:
        silence: The longest silence among the threads of the current run.
    """

    def __init__(self, name: str, now: float) -> None:
        self.silence: Silence | None = None
        self._title = _TITLES.get(name, name)
        self._up_since: float | None = None
        self._down_since = now
        self._failures = 0  # The runs that have ended since the process was last stable.
        self._is_failing = False
        self._has_failed_start = False  # Whether the last run ended before it was up.
        self._probation_seconds = 0.0  # The time for which a failing process must be up to count as recovered.
        self._reason = ""
        self._has_own_reason = False
        self._hang: Silence | None = None
        self._hung_at = -math.inf
        self._is_being_replaced = False

    def record_up(self, now: float) -> None:
        """Record that the current run has finished starting. Idempotent."""
        if self._up_since is None:
            self._up_since = now
            self._has_failed_start = False
            self._is_being_replaced = False

    def record_hang(self, now: float, silence: Silence) -> None:
        """Record that the current run is being killed because it is hung."""
        self._hang = silence
        self._hung_at = now
        self._is_being_replaced = True

    def record_exit(self, now: float, reason: str, *, is_own_report: bool) -> None:
        """Record the end of a run. The process's own report is kept in preference to a mere exit status."""
        self._update(now)
        up_seconds = 0.0 if self._up_since is None else now - self._up_since
        if up_seconds >= STABLE_SECONDS:
            self._failures = 0
            self._probation_seconds = 0.0
            self._has_own_reason = False
        elif up_seconds:
            self._probation_seconds = min(2 * up_seconds + 1, STABLE_SECONDS)

        self._failures += 1
        self._has_failed_start = self._up_since is None
        if self._up_since is not None:
            self._down_since = now
        self._up_since = None
        self.silence = None
        if is_own_report or not self._has_own_reason:
            self._reason = reason
            self._has_own_reason = is_own_report
        self._update(now)

    def has_hung_recently(self, now: float) -> bool:
        """Return whether a hung process was killed within WARNING_SECONDS."""
        return now - self._hung_at < WARNING_SECONDS

    def outcome(self, now: float) -> Outcome:
        """Return the result of the process's check."""
        self._update(now)
        is_retrying = self._is_failing and self._up_since is None  # The last failure explains more than a slow retry.
        if self.silence and self.silence.seconds >= SILENT_SECONDS and not is_retrying:
            return Outcome("failed", f"{self._title} is hung: {self.silence}", _HUNG_CURE)
        if self._is_failing:
            cause, _, cure = self._reason.partition(". ")  # An error names its cure after the first sentence.
            return Outcome("failed", f"{self._title} keeps failing: {cause}", cure or _FAILING_CURE)
        if self._is_being_replaced:
            return Outcome("failed", f"{self._title} is hung and is being replaced: {self._hang}", _HUNG_CURE)
        if self.has_hung_recently(now):
            return Outcome("warning", f"{self._title} was hung and has been replaced", _REPLACED_CURE)
        return PASSED

    def _update(self, now: float) -> None:
        if self._up_since is None:
            cannot_start = self._has_failed_start and now - self._down_since >= SILENT_SECONDS
            self._is_failing = self._is_failing or cannot_start or self._failures >= START_ATTEMPTS
        elif self._is_failing and now - self._up_since >= self._probation_seconds:
            self._is_failing = False


def combine_gateways(outcomes: Sequence[Outcome]) -> Outcome:
    """Return the outcome for all gateways. It is a failure only if none of them works."""
    faults = [outcome for outcome in outcomes if outcome.is_fault]
    if not faults:
        return next((outcome for outcome in outcomes if outcome != PASSED), PASSED)
    if len(faults) == len(outcomes):
        return faults[0]
    cause = f"{len(faults)} of {len(outcomes)} gateways failed: {faults[0].cause}"
    return Outcome("warning", cause, faults[0].cure)
