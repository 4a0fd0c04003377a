"""Detects that this process lacks CPU time, from the time that the kernel has kept it waiting."""

from __future__ import annotations

import math
from collections.abc import Callable
from pathlib import Path

SAMPLE_SECONDS = 1.0
MAX_WAITING_SHARE = 0.25  # A thread that waits for a CPU for more than this share of a sample is overloaded.
CALM_SECONDS = 5.0  # The overload has ended after this long without such a sample.


def cpu_wait_seconds() -> float:
    """Return the total time that the main thread has waited for a CPU, or 0 if the kernel does not report it."""
    try:
        return int(Path("/proc/self/schedstat").read_bytes().split()[1]) / 1e9
    except OSError:
        return 0.0


class OverloadDetector:
    """Decides whether the process is overloaded. `waited_seconds` returns a total, as `cpu_wait_seconds` does."""

    def __init__(self, now: float, waited_seconds: Callable[[], float] = cpu_wait_seconds) -> None:
        self._read = waited_seconds
        self._sampled_at = now
        self._waited_seconds = waited_seconds()
        self._overloaded_at = -math.inf

    def is_overloaded(self, now: float) -> bool:
        """Return whether the process has lacked CPU time within CALM_SECONDS. Call this at least once per second."""
        elapsed_seconds = now - self._sampled_at
        if elapsed_seconds >= SAMPLE_SECONDS:
            waited_seconds = self._read()
            if waited_seconds - self._waited_seconds > MAX_WAITING_SHARE * elapsed_seconds:
                self._overloaded_at = now
            self._sampled_at = now
            self._waited_seconds = waited_seconds
        return now - self._overloaded_at < CALM_SECONDS
