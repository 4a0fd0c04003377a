"""What a line has to spare: repairs for which no limit is set take that, and no more. Pure.

TCP sends until the queue before the narrowest line is full, and every pull waits in that queue. So a repair asks for
less at a time when answers take longer to begin than they did at best, and for more when they do not. That is LEDBAT
(RFC 6817), done by who receives (as in RFC 9840), with requests for a window. A node that is busy counts as a queue.
"""

from __future__ import annotations

import math
from collections import deque

FLOWS = 8  # of all such repairs together
TARGET_SECONDS = 0.015  # that requests may wait in queues
LEAST_BYTES = 32 * 1024  # of a slice: a repair goes on however full others keep the line
MOST_BYTES = 1024 * 1024

_GAIN = 0.02  # the most by which one answer changes a slice
_RECENT = 4  # answers, of which the quickest counts: a handshake or a cold disk is no queue
_BEST_SECONDS = 300.0  # then the best time is found anew, as ways get longer: with small slices, or it has our queue


class Spare:
    """Of the way from one store to here. `slice_bytes` are to be asked for at a time."""

    def __init__(self) -> None:
        self.slice_bytes = LEAST_BYTES
        self._recent: deque[float] = deque(maxlen=_RECENT)
        self._best_seconds = math.inf
        self._best_until = 0.0

    def answered(self, count: int, asked_at: float, now: float) -> None:
        """The answer to a request for so many bytes begins. Small ones do not show that there is room for more."""
        if now >= self._best_until:
            self.slice_bytes, self._best_seconds, self._best_until = LEAST_BYTES, math.inf, now + _BEST_SECONDS
        self._recent.append(now - asked_at)
        self._best_seconds = min(self._best_seconds, now - asked_at)
        queued = min(self._recent) - self._best_seconds
        room = (TARGET_SECONDS - queued) / max(TARGET_SECONDS, self._best_seconds / 8)  # a long way would overshoot
        room = max(-1.0, min(room, 1.0 if 2 * count > self.slice_bytes else 0.0))
        self.slice_bytes = max(LEAST_BYTES, min(round(self.slice_bytes * (1 + _GAIN * room)), MOST_BYTES))
