"""The measurement of the bytes that each project has in this member's store.

A blob is in the store if the log records it there or the inventory lists it as a cached copy, so no file is touched.
It counts once and in full for each project that has it, whether or not other projects have it too.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import closing
from functools import cache, partial
from pathlib import Path

from consensus.model.names import Digest
from consensus.model.projects import NO_PROJECT, project_of
from consensus.state.commands.usage import DAY_MS, MAX_AMOUNT, UsageCount, UsageKind
from consensus.state.read.view import ReadTxn
from consensus.system import clock, sqlite
from node.cluster.inventory_db import InventoryReader
from node.cluster.this_member import ThisMember
from node.features.lifecycle.usage import queries
from node.metadata.background_reads import throttle
from node.registry.checks import is_region_allowed

BLOBS_PER_STEP = 5000


async def measure_store(member: ThisMember, inventory: Path | None) -> list[UsageCount] | None:
    """Return today's stored bytes of the projects for which the state has another figure or none.

    The result is None while the inventory is incomplete. A standalone node has no inventory. The work is done in other
    threads, in short transactions.

    Raises:
        StateRejected, sqlite.Error: the state cannot be read.
    """
    if inventory and not await asyncio.to_thread(_is_complete, inventory):
        return None

    sizes = Counter[str]()
    after_blob: int | None = 0
    while after_blob is not None:
        started_at = clock.monotonic()
        step_sizes, after_blob = await member.read_local(partial(_measure_step, member, inventory, after_blob))
        sizes.update(step_sizes)
        await throttle(started_at)

    day = clock.cluster_ms() // DAY_MS
    recorded = await member.read_local(lambda txn: queries.stored_on_day(txn, day, member.store_id))
    projects = [*sorted({*sizes, *recorded} - {NO_PROJECT}), NO_PROJECT]  # The last one marks the store as measured.
    return [
        UsageCount(
            day, UsageKind.STORED_BYTES, project, member.region, member.store_id, min(sizes[project], MAX_AMOUNT)
        )
        for project in projects
        if recorded.get(project) != sizes[project]
    ]


def _is_complete(inventory: Path) -> bool:
    try:
        with closing(InventoryReader(inventory)) as reader:
            return reader.is_scanned()
    except sqlite.Error:  # The replicator has not created it yet.
        return False


def _measure_step(
    member: ThisMember, inventory: Path | None, after_blob: int, txn: ReadTxn
) -> tuple[Counter[str], int | None]:
    """Return the bytes of the next blobs by project, and the id of the last blob, which is None at the end."""
    links, last_blob = queries.links_after(txn, member.store_id, after_blob, BLOBS_PER_STEP)
    cached = set[bytes]()
    if inventory:
        unrecorded = {link.digest for link in links if not link.is_recorded}
        with closing(InventoryReader(inventory)) as reader:
            cached = {digest.packed for digest in reader.advertised(map(Digest.from_bytes, unrecorded))}

    # If a repository is denied in this region, a copy of its blob is here for another repository.
    is_allowed = cache(partial(is_region_allowed, txn.policy().policy, region=member.region))
    blob_sizes = {
        (project_of(link.repository), link.digest): link.size_bytes
        for link in links
        if (link.is_recorded or link.digest in cached) and is_allowed(link.repository)
    }
    sizes = Counter[str]()
    for (project, _), size_bytes in blob_sizes.items():
        sizes[project] += size_bytes
    return sizes, last_blob
