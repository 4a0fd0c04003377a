"""The periodic search for damage in the parts of the database that no client reads.

A cluster member is searched as part of the cluster's check (`node.features.operations.divergence.check`). This job
searches a member only to find out whether reported damage is gone.
"""

from __future__ import annotations

import asyncio
import threading
from pathlib import Path

from consensus.db.damage import read_damage
from consensus.db.integrity import check_integrity
from consensus.system import clock
from node import pace

MIN_PAUSE_SECONDS = 10.0
MAX_PAUSE_SECONDS = 6 * 3600.0


async def check_state_periodically(state_dir: Path, *, is_member: bool) -> None:
    """Search the state until cancelled. A larger state is searched less often. Raises the errors of the search."""
    stopping = threading.Event()

    def search() -> float:
        if is_member and read_damage(state_dir) is None:
            return 0.0

        started = clock.thread_cpu_seconds()
        check_integrity(state_dir, stopping)
        return clock.thread_cpu_seconds() - started

    cpu_seconds = 0.0
    try:
        while True:
            pause_seconds = pace.STATE_CHECK.pause_after(cpu_seconds)
            await asyncio.sleep(min(max(pause_seconds, MIN_PAUSE_SECONDS), MAX_PAUSE_SECONDS))
            cpu_seconds = await asyncio.to_thread(search)
    finally:
        stopping.set()
