"""The requests that wait for their turn in this process, for the metrics and for the health check `load`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from enum import StrEnum
from functools import cache
from typing import TYPE_CHECKING

from consensus.system import clock
from node.telemetry import metrics

if TYPE_CHECKING:
    from prometheus_client import Histogram


RETRY_SECONDS = 3.0  # A wait that has ended still counts for this long, because its retry starts from zero.


class WaitReason(StrEnum):
    """The queue in which a request waits. The values are used as metric labels."""

    UPLOAD = "upload"
    PULL = "pull"
    COLD_BLOB = "cold_blob"
    UPSTREAM = "upstream"


waiters = Counter[WaitReason]()  # The number of requests that are waiting now.
_started_at = {reason: dict["Wait", float]() for reason in WaitReason}  # Of each of them. The oldest is first.
_longest_ended: dict[WaitReason, tuple[float, float]] = {}  # The end and the seconds of a recent wait.


class Wait:
    """Counts one request as waiting until `end` is called."""

    __slots__ = ("_reason",)

    def __init__(self, reason: WaitReason) -> None:
        self._reason = reason
        _started_at[reason][self] = clock.monotonic()
        waiters[reason] += 1

    def end(self) -> None:
        """Record the duration of the wait. Call this once."""
        reason = self._reason
        now = clock.monotonic()
        seconds = now - _started_at[reason].pop(self)
        waiters[reason] -= 1
        _durations(reason).observe(seconds)
        if seconds >= _recent_seconds(reason, now):
            _longest_ended[reason] = (now, seconds)


def _recent_seconds(reason: WaitReason, now: float) -> float:
    ended_at, seconds = _longest_ended.get(reason, (now, 0.0))
    return seconds if 0 <= now - ended_at < RETRY_SECONDS else 0.0


@cache
def _durations(reason: WaitReason) -> Histogram:
    return metrics.QUEUE_WAIT_SECONDS.labels(reason.value)


@contextmanager
def waiting(reason: WaitReason) -> Iterator[None]:
    """Count the current request as waiting for the duration of the block."""
    wait = Wait(reason)
    try:
        yield
    finally:
        wait.end()


def longest_wait_seconds(reason: WaitReason) -> float:
    """Return the longest current or recent wait in a queue, or 0 if no request is waiting there."""
    if not waiters[reason]:
        return 0.0
    now = clock.monotonic()
    return max(now - next(iter(_started_at[reason].values())), _recent_seconds(reason, now))


def publish_waiters() -> None:
    """Update the metric of the waiting requests. Call this periodically."""
    for reason in WaitReason:
        metrics.QUEUE_WAITING.labels(reason.value).set(waiters[reason])
