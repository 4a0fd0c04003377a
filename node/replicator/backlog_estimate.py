"""Estimates how many bytes the replication policy still requires on this node, and how long they will take.

The backlog is bounded, so it holds only a small part of the work while a new region is being filled. This module
therefore separately counts every blob in the metadata that is required here and missing. The count uses at most a fifth
of a core.
"""

import asyncio
from functools import partial
from pathlib import Path

from consensus.state.read.gc_queries import recorded_blobs
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from consensus.system.timeouts import wait_for_event
from node import pace
from node.metadata.background_reads import LocalReader, background_reader
from node.metadata.jobs import run_with_restarts
from node.storage.base import NodeStore
from replication.placement.backlog import MAX_BACKLOG_ENTRIES, Backlog
from replication.placement.eta import EtaEstimator
from replication.placement.scan import PolicyScan

COUNT_INTERVAL_SECONDS = 300.0  # The minimum time between two counts.
BATCH_SIZE = 500  # Blobs per batch.


class BacklogEstimator:
    """Estimates the remaining replication work of a node in `region`. `state_dir` contains its metadata."""

    def __init__(self, region: str, state_dir: Path, blobs: NodeStore) -> None:
        self._region = region
        self._state_dir = state_dir
        self._blobs = blobs
        self._eta = EtaEstimator(clock.monotonic())
        self._fetched_bytes = 0
        self._complete = False
        self._count_needed = asyncio.Event()
        self._invalidated = asyncio.Event()  # Set when the policy changes, which invalidates the count.

    def reset(self) -> None:
        """Discard the estimate, because the policy has changed and the backlog was replaced."""
        self._eta = EtaEstimator(clock.monotonic())
        self._invalidated.set()

    def update(self, backlog: Backlog, *, complete: bool) -> None:
        """Sample the backlog, about once a second. It is `complete` if it has every required, missing blob."""
        self._fetched_bytes = backlog.fetched_bytes
        self._complete = complete
        if complete:
            self._count_needed.clear()
        elif backlog.free_capacity <= MAX_BACKLOG_ENTRIES // 2:
            # The backlog is too full to take the remaining old images.
            self._count_needed.set()
        self._eta.sample(clock.monotonic(), self._fetched_bytes, is_done=complete and not backlog)

    def remaining(self, backlog: Backlog) -> tuple[int | None, float | None]:
        """Return the remaining bytes and the ETA in seconds. Each is None while it is unknown."""
        remaining_bytes = backlog.size_bytes if self._complete else self._eta.remaining_bytes
        return remaining_bytes, None if remaining_bytes is None else self._eta.eta_seconds(remaining_bytes)

    async def run(self) -> None:
        """Count the missing bytes whenever necessary, until cancelled. Most nodes never need a count."""
        await self._count_needed.wait()
        with background_reader(self._state_dir) as read_local:
            await run_with_restarts("backlog-estimate", partial(self._count_loop, read_local))

    async def _count_loop(self, read_local: LocalReader) -> None:
        counted_listing_ms = 0
        while True:
            await self._count_needed.wait()
            started_at = clock.monotonic()
            listed_ms = await asyncio.to_thread(self._blobs.listed_ms)
            # A bucket's listing lacks the blobs that have been fetched since, so it is counted only once.
            if self._blobs.stores_locally or listed_ms != counted_listing_ms or self._eta.remaining_bytes is None:
                self._invalidated.clear()
                await self._count(read_local)
                counted_listing_ms = listed_ms

            pause_seconds = max(COUNT_INTERVAL_SECONDS, pace.BACKLOG_COUNT.pause_after(clock.monotonic() - started_at))
            await wait_for_event(self._invalidated, pause_seconds)

    async def _count(self, read_local: LocalReader) -> None:
        fetched_before = self._fetched_bytes
        missing_bytes = 0
        after: int | None = 0
        while after is not None and self._count_needed.is_set() and not self._invalidated.is_set():
            started_at = clock.monotonic()
            after, size_bytes = await read_local(partial(self._count_batch, after))
            missing_bytes += size_bytes
            await asyncio.sleep(pace.BACKLOG_BATCH.pause_after(clock.monotonic() - started_at))
        if after is None and not self._invalidated.is_set():
            self._eta.record_count(missing_bytes, fetched_before)

    def _count_batch(self, after: int, txn: ReadTxn) -> tuple[int | None, int]:
        """Return the cursor for the next batch (None at the end) and the missing bytes in this batch of blobs."""
        rows = recorded_blobs(txn, self._blobs.store_id, after, BATCH_SIZE)
        scan = PolicyScan(txn.policy().policy, self._region, self._blobs.was_listed)
        missing = [row for row in rows if not self._blobs.was_listed(row.digest) and scan.requires(txn, row.digest)]
        return (rows[-1].blob_id if rows else None), sum(row.size_bytes for row in missing)
