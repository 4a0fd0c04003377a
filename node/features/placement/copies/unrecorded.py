"""Corrects the count of single copies for the copies that the log does not record.

A blob that a member fetches for a replication rule or a pull is only advertised in that member's inventory.
"""

from __future__ import annotations

import asyncio
from functools import partial

from node.cluster.inventory_db import advertised_by
from node.config.schema import Config
from node.features.placement.copies.counts import BlobCounts, GroupCount
from node.features.placement.copies.plan import Layout
from node.features.placement.copies.queries import BlobGroup, read_page, sizes_and_times
from node.metadata.background_reads import BackgroundReader

MAX_EXAMINED_BLOBS = 50_000  # Older blobs keep counting as single copies, so the risk is never understated.


async def without_copied_blobs(
    config: Config, read: BackgroundReader, layout: Layout, counts: BlobCounts
) -> BlobCounts:
    """Return the counts without the blobs that have one recorded copy, and another one on an available member."""
    in_use = {holder.store for holder in layout.holders}
    available = {holder.store for holder in layout.available}

    def may_have_copy(stores: frozenset[str]) -> bool:
        return len(stores & in_use) == 1 and layout.is_readable(stores) and bool(available - stores)

    pages = dict(counts.pages)
    examined = 0
    for page, counted in sorted(counts.pages.items(), reverse=True):
        if examined >= MAX_EXAMINED_BLOBS:
            break
        if not any(may_have_copy(group.stores) for group in counted):
            continue

        pages[page] = []  # Blobs may have changed their group since they were counted.
        for group in await read_page(read, page):
            examined += group.blobs
            if may_have_copy(group.stores):
                remaining = await _count_without_copy(config, read, group, available - group.stores)
                if remaining:
                    pages[page].append(remaining)
            else:
                pages[page].append(GroupCount(group.stores, group.blobs, group.size_bytes, group.oldest_ms))
    return BlobCounts(counts.cursor, pages)


async def _count_without_copy(
    config: Config, read: BackgroundReader, group: BlobGroup, other_stores: set[str]
) -> GroupCount | None:
    """Count the blobs of a group that none of `other_stores` advertises. Return None if there are none."""
    blobs = await read(partial(sizes_and_times, ids=group.ids))
    copied = await asyncio.to_thread(advertised_by, config, other_stores, list(blobs))
    single = [size_and_time for digest, size_and_time in blobs.items() if digest not in copied]
    if not single:
        return None

    sizes, times = zip(*single, strict=True)
    return GroupCount(group.stores, len(single), sum(sizes), min(times))
