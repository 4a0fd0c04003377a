"""A moment at which all members of a busy cluster propose their entries together.

The members then replicate, sync and apply those entries in one round, and wake their other processes once. A wrong
clock only loses that gain.
"""

from __future__ import annotations

import asyncio

from consensus.system import clock

TICK_MS = 1000


async def until_shared_tick() -> None:
    """Wait for up to TICK_MS."""
    remaining_ms = TICK_MS - clock.wall_ms() % TICK_MS
    await asyncio.sleep(remaining_ms / 1000)
