"""The controller that removes unreferenced blobs from their repositories. `consensus.state.gc` explains the steps.

All of this depends on clocks, so a leader whose clock disagrees with the other members collects nothing.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Iterable
from functools import partial

from consensus.model.names import Digest, RepositoryName
from consensus.state.commands import ExpireManifests, MarkBlobs, SweepBlobs
from consensus.state.events import expiry_cutoff
from consensus.state.gc_queries import (
    START,
    LinkCursor,
    grace_seconds,
    has_expired_manifests,
    linked_blobs,
    marked_blobs,
)
from consensus.system import clock
from node.features.content.history.trimming import history_policy
from node.management.controllers import Controller, ControllerContext
from node.metadata.background_reads import throttle

MAX_ROUND_SECONDS = 600.0  # The longest pause between two rounds.
PAGE_SIZE = 1000
DIGESTS_PER_COMMAND = 100  # Applying more digests at once would delay pushes.
UNCONFIRMED_CLOCK = "this node's clock is not confirmed by a majority of members, or has just jumped"

log = logging.getLogger(__name__)


def round_seconds(keep_seconds: float) -> float:
    """Return the pause between two rounds of garbage collection, given the grace period."""
    return min(MAX_ROUND_SECONDS, keep_seconds / 4)


async def collect(context: ControllerContext) -> None:
    """Run rounds until cancelled, or return immediately if garbage collection is disabled."""
    keep_seconds = context.config.gc.grace_seconds
    if not keep_seconds:
        return
    previous_index = await context.read(lambda txn: txn.applied)
    jumps = clock.ClockJumps()
    async for _ in context.every(round_seconds(keep_seconds)):
        if not await context.is_clock_in_sync():
            log.warning("gc_failed", extra={"reason": UNCONFIRMED_CLOCK})
            continue
        await _expire_manifests(context)
        if jumps.steady_seconds() >= keep_seconds:  # Marks from a slow clock look older than they are.
            await _sweep_marked(context, keep_seconds)
        index = await context.read(lambda txn: txn.applied)
        await _mark(context, previous_index)
        previous_index = index


async def _expire_manifests(context: ControllerContext) -> None:
    """Remove the deleted manifests that are older than the rollback window."""
    policy, version = await context.read(history_policy)
    now_ms = clock.cluster_ms()
    before_ms = max(0, now_ms - 1000 * policy.rollback_window_seconds)
    if await context.read(partial(has_expired_manifests, before_ms=before_ms)):
        before_ms = await context.read(partial(expiry_cutoff, before_ms=before_ms, now_ms=now_ms))
    while await context.read(partial(has_expired_manifests, before_ms=before_ms)):
        started = clock.monotonic()
        await context.propose(ExpireManifests(before_ms, version))
        await throttle(started)


async def _mark(context: ControllerContext, previous_index: int) -> None:
    """Mark the blobs that are unreferenced now and were already in their repository in the previous round."""
    after: LinkCursor | None = START
    while after is not None:
        started = clock.monotonic()
        page = await context.read(partial(linked_blobs, after=after, limit=PAGE_SIZE))
        now_ms = clock.cluster_ms()
        unmarked = [blob for blob in page if blob.marked_ms is None or clock.is_future(blob.marked_ms, now_ms)]
        unreferenced = [blob for blob in unmarked if not blob.referenced and blob.mod_index <= previous_index]
        for repository, digests in _batch_by_repository((blob.repository, blob.digest) for blob in unreferenced):
            await context.propose(MarkBlobs(repository, digests, previous_index))
        after = page[-1].cursor if len(page) == PAGE_SIZE else None
        await throttle(started)


async def _sweep_marked(context: ControllerContext, keep_seconds: float) -> None:
    """Remove from their repositories the blobs that were marked more than the grace period ago."""
    before_ms = clock.cluster_ms() - int(1000 * await context.read(lambda txn: grace_seconds(txn, keep_seconds)))
    after: LinkCursor | None = START
    while after is not None:
        started = clock.monotonic()
        page = await context.read(partial(marked_blobs, before_ms=before_ms, after=after, limit=PAGE_SIZE))
        for repository, digests in _batch_by_repository((name, digest) for _, name, digest in page):
            await context.propose(SweepBlobs(repository, digests, before_ms))
        after = page[-1][0] if len(page) == PAGE_SIZE else None
        await throttle(started)


def _batch_by_repository(
    blobs: Iterable[tuple[RepositoryName, Digest]],
) -> Iterable[tuple[RepositoryName, tuple[Digest, ...]]]:
    """Group digests by repository, in batches of at most DIGESTS_PER_COMMAND."""
    by_repository: defaultdict[RepositoryName, list[Digest]] = defaultdict(list)
    for repository, digest in blobs:
        by_repository[repository].append(digest)
    for repository, digests in by_repository.items():
        for start in range(0, len(digests), DIGESTS_PER_COMMAND):
            yield repository, tuple(digests[start : start + DIGESTS_PER_COMMAND])


CONTROLLER = Controller("gc", collect)
