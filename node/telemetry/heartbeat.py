"""The heartbeat of a process's event loop. Without it, the gauges expire and the supervisor replaces the process."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from consensus.system import heartbeats
from consensus.system.ticks import seconds_to_tick
from node.telemetry import metric_files, metrics

INTERVAL_SECONDS = 1.0


def start_heartbeat(
    process: str,
    stopping: asyncio.Event,
    *,
    drain_seconds: float = 0.0,
    on_beat: Callable[[float], None] = lambda _: None,
) -> None:
    """Send heartbeats from the running loop until `drain_seconds` after `stopping` is set.

    A process that never finishes its shutdown therefore counts as hung, even if its loop still runs. Each heartbeat
    also measures the delay of the loop, for the metrics of the type `process` and for `on_beat`.
    """
    loop = asyncio.get_running_loop()

    def beat(remaining_seconds: float, due_at: float | None) -> None:
        heartbeats.beat()
        if stopping.is_set():
            remaining_seconds -= INTERVAL_SECONDS
        if remaining_seconds >= 0:
            pause_seconds = seconds_to_tick(INTERVAL_SECONDS)
            loop.call_later(pause_seconds, beat, remaining_seconds, loop.time() + pause_seconds)
        metric_files.renew_gauges()

        if due_at is not None:
            delay_seconds = max(0.0, loop.time() - due_at)
            metrics.LOOP_DELAY_SECONDS.labels(process).observe(delay_seconds)
            on_beat(delay_seconds)

    # The code up to the first await still belongs to the start-up.
    loop.call_soon(beat, drain_seconds, None)
