"""Corrects the count of single copies for the copies that the log does not record, and for those that will go.

A blob that a member fetches for a replication rule or a pull is only advertised in that member's inventory. A copy
that residency rules deny to its region will be deleted, so it is not a second copy.
"""

import asyncio
from collections import defaultdict
from functools import cache, partial

from consensus.state.read.view import ReadTxn
from node.cluster.inventory_db import advertised_by
from node.config.schema import Config
from node.features.placement.copies.counts import BlobCounts, GroupCount
from node.features.placement.copies.queries import (
    BlobGroup,
    denied_blob_ids,
    pages_with_denied_blobs,
    read_page,
    repository_names,
    sizes_and_times,
)
from node.metadata.background_reads import LocalReader
from replication.placement.planner import Layout
from replication.placement.rules import denied_regions

MAX_EXAMINED_BLOBS = 50_000  # Older blobs keep counting as single copies, so the risk is never understated.


async def without_copied_blobs(
    config: Config, read_local: LocalReader, layout: Layout, counts: BlobCounts
) -> BlobCounts:
    """Return the counts without the blobs that have one recorded copy, and another one on an available member.

    A blob whose other copies are all in denied regions is counted as if it had only one store.
    """
    counted_stores = cache(layout.counted_stores)
    available = {member.store for member in layout.available}

    def may_have_copy(stores: frozenset[str]) -> bool:
        return len(counted_stores(stores)) == 1 and layout.is_readable(stores) and bool(available - stores)

    denied = await read_local(partial(_denied_repositories, layout)) if layout.policy.residency else {}
    denied_pages = set[int]()
    for store, repositories in denied.items():
        denied_pages |= await read_local(
            partial(pages_with_denied_blobs, denied_repositories=repositories, store=store)
        )

    pages = dict(counts.pages)
    examined = 0
    for page, counted in sorted(counts.pages.items(), reverse=True):
        may_be_overstated = examined < MAX_EXAMINED_BLOBS and any(may_have_copy(group.stores) for group in counted)
        if not may_be_overstated and page not in denied_pages:
            continue

        pages[page] = []  # Blobs may have changed their group since they were counted.
        for group in await read_page(read_local, page):
            examined += group.blobs
            has_denied_copies = page in denied_pages and not group.stores.isdisjoint(denied)
            if not has_denied_copies and not may_have_copy(group.stores):
                pages[page].append(GroupCount(group.stores, group.blobs, group.size_bytes, group.oldest_ms))
                continue

            ids_by_denial = await read_local(partial(_by_denying_stores, denied, group))
            for denying, ids in ids_by_denial.items():
                recorded = counted_stores(group.stores)
                lasting = recorded - denying
                others = available - recorded - denying if may_have_copy(lasting) else set()
                stores = lasting or frozenset({min(recorded)})  # The last copy is never deleted.
                pages[page] += await _count_without_copy(config, read_local, ids, stores, others)
    return BlobCounts(counts.cursor, pages)


def _denied_repositories(layout: Layout, txn: ReadTxn) -> dict[str, list[int]]:
    """Return the ids of the repositories whose blobs each store must give up. Without an allowed store, all stay."""
    in_use = {member.store for member in layout.members}
    by_denial = defaultdict(list)
    for repository_id, name in repository_names(txn).items():
        if denied := denied_regions(layout.policy, name):
            by_denial[denied].append(repository_id)

    by_store = defaultdict[str, list[int]](list)
    for denied, repository_ids in by_denial.items():
        allowed = {member.store for member in layout.members if member.region not in denied}
        if allowed:
            for store in in_use - allowed:
                by_store[store] += repository_ids
    return dict(by_store)


def _by_denying_stores(denied: dict[str, list[int]], group: BlobGroup, txn: ReadTxn) -> dict[frozenset[str], list[int]]:
    """Split the ids of a group's blobs by the stores that may not keep them."""
    ids = group.ids
    denied_blobs = {store: denied_blob_ids(txn, repositories, ids) for store, repositories in denied.items()}
    parts = defaultdict(list)
    for blob_id in ids:
        denying = frozenset(store for store, blobs in denied_blobs.items() if blob_id in blobs)
        parts[denying].append(blob_id)
    return parts


async def _count_without_copy(
    config: Config, read_local: LocalReader, ids: list[int], stores: frozenset[str], other_stores: set[str]
) -> list[GroupCount]:
    """Count the blobs that none of `other_stores` advertises, as one group in `stores` if there are any."""
    blobs = await read_local(partial(sizes_and_times, ids=ids))
    copied = await asyncio.to_thread(advertised_by, config, other_stores, list(blobs)) if other_stores else set()
    remaining = [size_and_time for digest, size_and_time in blobs.items() if digest not in copied]
    if not remaining:
        return []

    sizes, times = zip(*remaining, strict=True)
    return [GroupCount(stores, len(remaining), sum(sizes), min(times))]
