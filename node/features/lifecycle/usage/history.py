"""The limit on the history of counts, and the record of the members that have left."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from functools import partial

from consensus.state.commands.usage import DAY_MS, MAX_COUNTS, TrimUsage
from consensus.system import clock
from node.features.lifecycle.usage import queries
from node.features.lifecycle.usage.queries import UsageSource
from node.management.controllers import Controller, ControllerContext

HISTORY_DAYS = 100  # Including today.
TRIM_INTERVAL_SECONDS = 600.0


def first_kept_day(today: int) -> int:
    """Return the oldest day for which counts are kept."""
    return today - HISTORY_DAYS + 1


def current_sources(sources: Sequence[UsageSource], members: Collection[str]) -> dict[str, UsageSource]:
    """Return the source that each current member used last. `sources` is in the order of their last batches."""
    return {source.member: source for source in sources if source.member in members}


async def trim_once(context: ControllerContext) -> None:
    """Delete the counts that are too old, and mark the sources of removed members and replaced disks as ended."""
    first_day = first_kept_day(clock.cluster_ms() // DAY_MS)
    sources = await context.read_local(queries.usage_sources)
    current = current_sources(sources, {context.this_member.member, *context.cluster.others})
    ended = tuple(source.id for source in sources if source.ended_ms is None and source not in current.values())

    while True:
        has_old_counts = await context.read_local(partial(queries.has_counts_before, day=first_day))
        if not (ended or has_old_counts) or not await context.is_clock_in_sync():
            return
        await context.propose_or_raise(TrimUsage(first_day, ended[:MAX_COUNTS]))
        ended = ended[MAX_COUNTS:]


async def trim_usage(context: ControllerContext) -> None:
    """Call `trim_once` regularly, until cancelled."""
    async for _ in context.every(TRIM_INTERVAL_SECONDS):
        await trim_once(context)


CONTROLLER = Controller("usage-history", trim_usage)
