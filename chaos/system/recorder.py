"""The clock, the history and the findings of a run in progress."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime

from chaos.checkers.finding import Finding
from chaos.system.history import SystemHistory

PATIENCE_SECONDS = 240.0  # The longest wait for something that must happen. A busy machine must not exceed it.
POLL_SECONDS = 0.5


class Stalled(Exception):
    """Something that must happen has not happened in time, so the run cannot continue."""


class Recorder:
    """Collects the results of a run, and passes progress lines to `echo`.

    Attributes:
        effects: Counts the effects of features and faults that the calls and the events do not show.
        restricted_blobs: The digests of the blobs that the residency rule covers.
        large_blobs: The digests of the layers of WEIGHTS.
    """

    def __init__(self, echo: Callable[[str], None]) -> None:
        self.history = SystemHistory()
        self.findings: dict[tuple[str, str], Finding] = {}
        self.effects = Counter[str]()
        self.restricted_blobs: set[str] = set()
        self.large_blobs: set[str] = set()
        self._echo = echo
        self._started = time.monotonic()

    @property
    def now(self) -> float:
        """The seconds since the start of the run."""
        return round(time.monotonic() - self._started, 6)

    def note(self, text: str) -> None:
        """Report progress, with the time of the nodes' logs and that of the history."""
        self._echo(f"{datetime.now(UTC):%H:%M:%S} {self.now:6.1f} s  {text}")

    def report(self, *findings: Finding) -> None:
        """Record the first finding for each anomaly and subject."""
        for finding in findings:
            key = finding.anomaly, finding.subject
            if key not in self.findings:
                self.findings[key] = finding
                self.note(f"FINDING {finding}")


async def eventually[T](
    subject: str, attempt: Callable[[], Awaitable[T | None]], seconds: float = PATIENCE_SECONDS
) -> T:
    """Repeat an attempt until its result is true, and return that result. Raises Stalled after `seconds`."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        if result := await attempt():
            return result
        await asyncio.sleep(POLL_SECONDS)
    raise Stalled(f"waited {seconds:g} s for {subject}")
