"""The check of this machine's clock."""

from __future__ import annotations

from collections.abc import Callable

from consensus.system import clock
from node.health.checks import PASSED, Outcome
from node.units import format_duration

WARNING_SECONDS = 5.0
FAILURE_SECONDS = clock.JUMP_SECONDS  # Garbage collection stops at this skew, and S3 rejects requests soon after.
CURE = "Synchronize the clock of this machine with NTP. See docs/contributing/internals/clocks.md."


class ClockCheck:
    """Compares the clock with the majority's time, which `majority_ms` returns, or None while it is unknown.

    Without that time, as on a standalone node, the check can only report that the clock has jumped.
    """

    def __init__(self, majority_ms: Callable[[], int | None]) -> None:
        self._majority_ms = majority_ms
        self._jumps = clock.ClockJumps()

    def skew_seconds(self) -> float | None:
        """Return how far the clock is ahead of the majority's time, to within about a second, or None if unknown."""
        majority_ms = self._majority_ms()
        return None if majority_ms is None else (clock.wall_ms() - majority_ms) / 1000

    def outcome(self) -> Outcome:
        """Make the check."""
        skew = self.skew_seconds()
        if skew is None:
            return self._check_for_jump()
        if abs(skew) <= WARNING_SECONDS:
            return PASSED
        cause = f"the clock is {describe_skew(skew)} the time of the majority of the members"
        return Outcome("failed" if abs(skew) > FAILURE_SECONDS else "warning", cause, CURE)

    def _check_for_jump(self) -> Outcome:
        jump = self._jumps.unsettled_seconds()
        if abs(jump) <= FAILURE_SECONDS:
            return PASSED
        direction = "forward" if jump > 0 else "back"
        cause = (
            f"the clock has jumped {direction} by {format_duration(abs(jump))}, so nothing is deleted by age for now"
        )
        return Outcome("warning", cause, f"If the new time is right, this ends within an hour. If not: {CURE}")


def describe_skew(seconds: float) -> str:
    """Return a phrase such as "9 s behind" or "100 d ahead of"."""
    amount = f"{abs(seconds):.0f} s" if abs(seconds) < 3600 else format_duration(abs(seconds))
    return f"{amount} {'ahead of' if seconds > 0 else 'behind'}"
