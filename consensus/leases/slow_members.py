"""Lease rule 8: how far away a member may be, how far it may lag, and how long a slow member is suspended."""

from __future__ import annotations

import math
from bisect import bisect_right
from collections import deque

from consensus.system.backoff import Backoff

# The limit on a lease holder's round trip to the leader, and on the time that it takes to apply a committed entry.
LATENCY_BUDGET_SECONDS = 0.6
DISTANT_AFTER_SECONDS = 5.0
DISTANT_REASON = (
    f"too far from the leader for a lease: the limit is a round trip of {1000 * LATENCY_BUDGET_SECONDS:g} ms"
)

_RECOVERED_SECONDS = 0.5  # Below the budget, so that a link at the limit does not gain and lose its lease repeatedly.
_RESOLUTION_SECONDS = 0.02
_MAX_SAMPLES = 512
MIN_SUSPENSION_SECONDS = 10.0  # The length of the first suspension.
_MAX_SUSPENSION_SECONDS = 600.0
_RESET_SECONDS = 3600.0
_BUDGET = 4
_BUDGET_SECONDS = 600.0


class CommitHistory:
    """A short history of the commit index over time."""

    def __init__(self) -> None:
        self._times: list[float] = []
        self._commits: list[int] = []

    def record(self, now: float, commit: int) -> None:
        """Record that the commit index has reached `commit`.

        The sample takes effect up to 20 ms later, so that a busy log does not use more memory than a quiet one.
        """
        if self._commits and commit <= self._commits[-1]:
            return
        if self._times and now <= self._times[-1]:
            self._commits[-1] = commit
            return
        self._times.append(now + _RESOLUTION_SECONDS)
        self._commits.append(commit)
        if len(self._times) > _MAX_SAMPLES:
            del self._times[: _MAX_SAMPLES // 2], self._commits[: _MAX_SAMPLES // 2]

    def commit_at(self, time: float) -> int:
        """Return the highest commit index recorded by `time`, or 0 if `time` precedes the history.

        The history covers at least about five seconds.
        """
        position = bisect_right(self._times, time)
        return self._commits[position - 1] if position else 0


class Distance:
    """Whether a node is too far from the leader to hold a lease.

    Load delays some replies, but distance delays all of them. A node is therefore distant once every round trip has
    exceeded the budget for DISTANT_AFTER_SECONDS, and until one is clearly within it. Requests that ask for no lease
    are answered too, so a distant node notices a recovery without delaying any write.
    """

    def __init__(self) -> None:
        self.is_distant = False
        self._over_budget_since = math.inf

    def on_round_trip(self, now: float, seconds: float) -> None:
        """Record the time that a reply from the leader took."""
        limit_seconds = _RECOVERED_SECONDS if self.is_distant else LATENCY_BUDGET_SECONDS
        self._over_budget_since = min(self._over_budget_since, now) if seconds > limit_seconds else math.inf
        self.is_distant = now >= self._over_budget_since + DISTANT_AFTER_SECONDS


class Penalty:
    """The suspension state of a node that has delayed the other members.

    The first suspension lasts 10 s, and each further one doubles, up to 10 min. A suspension is extended if needed, so
    that the node cannot delay the others more than four times in ten minutes. The length returns to 10 s after an hour
    without a penalty, counted from the end of the last suspension.

    When an overload in which the node was suspended ends, its suspension is shortened to 10 s, and the doubling starts
    again.
    """

    def __init__(self) -> None:
        self.suspended_until = 0.0
        self._suspensions = Backoff(MIN_SUSPENSION_SECONDS, _MAX_SUSPENSION_SECONDS)
        self._penalty_times: deque[float] = deque(maxlen=_BUDGET)
        self._was_suspended_in_overload = False

    def is_suspended(self, now: float) -> bool:
        """Return whether the node is suspended and must not get a lease."""
        return now < self.suspended_until

    def on_load(self, now: float, *, is_overloaded: bool) -> None:
        """Record whether the node or the grantor currently lacks CPU time."""
        if is_overloaded:
            self._was_suspended_in_overload = self._was_suspended_in_overload or self.is_suspended(now)
        elif self._was_suspended_in_overload:
            self._was_suspended_in_overload = False
            if self._penalty_times:  # Otherwise the end of an earlier overload has shortened this suspension already.
                self.suspended_until = min(self.suspended_until, self._penalty_times[-1] + MIN_SUSPENSION_SECONDS)
            self._suspensions.reset()
            self._penalty_times.clear()

    def penalize(self, now: float) -> None:
        """Suspend the node for having delayed the others. This has no effect while it is already suspended."""
        if self.is_suspended(now):
            return
        if now - self.suspended_until >= _RESET_SECONDS:
            self._suspensions.reset()
        self._penalty_times.append(now)
        budget_available_at = self._penalty_times[0] + _BUDGET_SECONDS if len(self._penalty_times) == _BUDGET else 0.0
        self.suspended_until = max(now + self._suspensions.next_delay(), budget_available_at)
