"""Postpones small jobs until the event loop has read from all ready connections.

The processor runs the same step for several requests in a row much faster than it runs all steps of each request in
turn, because the code of one step fits in its caches. The measurements are in decision 25.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

MAX_JOBS = 64  # Bounds the memory that the jobs hold, and their delay.


class Batch:
    """Jobs that run in order, and before any task or callback that is scheduled after they are added."""

    def __init__(self) -> None:
        self._jobs: list[Callable[[], None]] = []

    def add(self, job: Callable[[], None]) -> None:
        """Run a job soon, or immediately if the batch is full. The job must not raise."""
        if not self._jobs:
            asyncio.get_running_loop().call_soon(self._run)
        self._jobs.append(job)
        if len(self._jobs) >= MAX_JOBS:
            self._run()

    def _run(self) -> None:
        jobs = self._jobs
        self._jobs = []
        for job in jobs:
            job()
