"""Delay-based congestion control for repairs that have no bandwidth limit. Does no I/O.

TCP sends until the queue at the bottleneck link is full, which delays every pull that shares the link. To use spare
capacity only, a repair requests less at a time when the response latency is above the best observed latency, and more
when it is not. This is LEDBAT (RFC 6817), driven by the receiver (as in RFC 9840), with the request size acting as the
window. Delay caused by a busy node is treated as queueing delay too.
"""

from __future__ import annotations

import math
from collections import deque

MAX_REQUESTS = 8  # Across all the repairs that use LEDBAT.
TARGET_SECONDS = 0.015  # The target queueing delay.
MIN_SLICE_BYTES = 32 * 1024  # The smallest slice, so that a repair progresses even on a saturated link.
MAX_SLICE_BYTES = 1024 * 1024

_GAIN = 0.02  # The largest fraction by which one response can grow the slice.
_MAX_DECREASE = 4.0  # The largest decrease, as a multiple of _GAIN. It halves the slice in one round trip.
_FILTER_SAMPLES = 4  # The minimum of this many samples is used, to filter out handshakes and cold disk reads.
_PERIOD_MS = 300_000


class LedbatWindow:
    """The LEDBAT state for the path from one store to this node. `slice_bytes` is the current request size.

    A path can get longer, so the base latency is measured again in every period. Periods are aligned to the wall clock,
    so that all nodes that share a link restart together with small slices. Otherwise each node would mistake the queue
    caused by the others for path latency.
    """

    def __init__(self) -> None:
        self.slice_bytes = MIN_SLICE_BYTES
        self._recent: deque[tuple[float, float]] = deque(maxlen=_FILTER_SAMPLES)  # Pairs of latency and time.
        self._base_latency = math.inf
        self._period = -1

    def on_response(self, count: int, sent_at: float, now: float, wall_ms: int) -> None:
        """Adjust the slice size when the response to a request for `count` bytes starts to arrive.

        Small or isolated requests never grow the slice. They do not queue behind this node's other requests, so they
        are no evidence of spare capacity.
        """
        if wall_ms // _PERIOD_MS != self._period:
            self.slice_bytes = MIN_SLICE_BYTES
            self._base_latency = math.inf
            self._period = wall_ms // _PERIOD_MS

        latency = now - sent_at
        self._recent.append((latency, now))
        self._base_latency = min(self._base_latency, latency)
        recent_latency, _ = min(self._recent)
        queueing_delay = recent_latency - self._base_latency

        # Scale by the base latency, because a long path would otherwise overshoot.
        off_target = (TARGET_SECONDS - queueing_delay) / max(TARGET_SECONDS, self._base_latency / 8)
        _, oldest_sample_at = self._recent[0]
        is_window_full = 2 * count > self.slice_bytes and now - oldest_sample_at < 2 * latency
        max_increase = 1.0 if is_window_full else 0.0
        off_target = max(-_MAX_DECREASE, min(off_target, max_increase))

        wanted_bytes = round(self.slice_bytes * (1 + _GAIN * off_target))
        self.slice_bytes = max(MIN_SLICE_BYTES, min(wanted_bytes, MAX_SLICE_BYTES))


def span_bytes(size_bytes: int) -> int:
    """Return a span size, a power of two, that lets even a small blob use several parallel requests.

    This holds however small the slices are.
    """
    return max(2 * MIN_SLICE_BYTES, 1 << (size_bytes // MAX_REQUESTS).bit_length())
