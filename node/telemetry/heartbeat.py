"""The heartbeat of a process's event loop. Without it, the gauges expire and the supervisor replaces the process."""

from __future__ import annotations

import asyncio

from consensus.system import heartbeats
from node.telemetry import metric_files

INTERVAL_SECONDS = 1.0


def start_heartbeat(stopping: asyncio.Event, *, drain_seconds: float = 0.0) -> None:
    """Send heartbeats from the running loop until `drain_seconds` after `stopping` is set.

    A process that never finishes its shutdown therefore counts as hung, even if its loop still runs.
    """
    loop = asyncio.get_running_loop()

    def beat(remaining_seconds: float) -> None:
        heartbeats.beat()
        if stopping.is_set():
            remaining_seconds -= INTERVAL_SECONDS
        if remaining_seconds >= 0:
            loop.call_later(INTERVAL_SECONDS, beat, remaining_seconds)
        metric_files.renew_gauges()

    # The code up to the first await still belongs to the start-up.
    loop.call_soon(beat, drain_seconds)
