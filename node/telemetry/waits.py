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


class WaitReason(StrEnum):
    """The queue in which a request waits. The values are used as metric labels."""

    UPLOAD = "upload"
    PULL = "pull"
    COLD_BLOB = "cold_blob"
    UPSTREAM = "upstream"


waiters = Counter[WaitReason]()  # The number of requests that are waiting now.
_started_at: dict[Wait, float] = {}  # Of each of them. The oldest is first.


class Wait:
    """Counts one request as waiting until `end` is called."""

    __slots__ = ("_reason",)

    def __init__(self, reason: WaitReason) -> None:
        self._reason = reason
        _started_at[self] = clock.monotonic()
        waiters[reason] += 1

    def end(self) -> None:
        """Record the duration of the wait. Call this once."""
        waiters[self._reason] -= 1
        _durations(self._reason).observe(clock.monotonic() - _started_at.pop(self))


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


def longest_wait_seconds() -> float:
    """Return how long the oldest waiting request has waited, or 0 if there is none."""
    now = clock.monotonic()
    return now - next(iter(_started_at.values()), now)


def publish_waiters() -> None:
    """Update the metric of the waiting requests. Call this periodically."""
    for reason in WaitReason:
        metrics.QUEUE_WAITING.labels(reason.value).set(waiters[reason])
