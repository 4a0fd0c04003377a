"""The controller that removes unreferenced blobs from their repositories (see `consensus.state.apply.gc`).

All of this depends on clocks, so a leader whose clock disagrees with the other members collects nothing.
"""

from __future__ import annotations

import logging
import math
from collections import defaultdict
from collections.abc import Iterable
from functools import partial

from consensus.model.names import Digest, RepositoryName
from consensus.state.commands.blobs import MarkBlobs, SweepBlobs
from consensus.state.commands.manifests import ExpireManifests
from consensus.state.read.events import expiry_cutoff
from consensus.state.read.gc_queries import START, LinkCursor, grace_seconds, has_expired_manifests, marked_blobs
from consensus.system import clock
from node.cluster.settings import SETTINGS_KIND, ClusterSettings, current_settings
from node.features.content.history.trimming import history_policy
from node.features.placement.gc.queries import unreferenced_links
from node.management.controllers import Controller, ControllerContext
from node.metadata.background_reads import throttle

MAX_ROUND_SECONDS = 3600.0  # The longest pause between two rounds.
PAGE_SIZE = 1000
DIGESTS_PER_COMMAND = 100  # Applying more digests at once would delay pushes.
UNCONFIRMED_CLOCK = "this node's clock is not confirmed by a majority of members, or has recently jumped"

log = logging.getLogger(__name__)


def round_seconds(keep_seconds: float) -> float:
    """Return the pause between two rounds of garbage collection, given the grace period."""
    return min(MAX_ROUND_SECONDS, keep_seconds / 4) if keep_seconds else MAX_ROUND_SECONDS


async def wait_for_round(context: ControllerContext, max_seconds: float = math.inf) -> ClusterSettings:
    """Wait for the pause between rounds, or for `max_seconds`. Return the settings, which can change the pause."""
    started_at = clock.monotonic()
    changes = context.watch(SETTINGS_KIND)
    while True:
        settings = await context.read_local(current_settings)
        pause_seconds = min(round_seconds(settings.gc_grace_seconds), max_seconds)
        remaining_seconds = started_at + pause_seconds - clock.monotonic()
        if remaining_seconds <= 0:
            return settings
        await changes.wait(remaining_seconds)


async def collect(context: ControllerContext) -> None:
    """Run rounds until cancelled. They do nothing while garbage collection is disabled."""
    previous_index = await context.read_local(lambda txn: txn.applied)
    jumps = clock.ClockJumps()
    while True:
        await wait_for_round(context)
        await context.metadata.sync()
        settings = await context.read_local(current_settings)
        keep_seconds = settings.gc_grace_seconds
        if not keep_seconds:
            continue
        if not await context.is_clock_in_sync():
            log.warning("gc_failed", extra={"reason": UNCONFIRMED_CLOCK})
            continue

        await _expire_manifests(context)
        if jumps.steady_seconds() >= keep_seconds:  # Marks from a slow clock look older than they are.
            await _sweep_marked(context, keep_seconds)
        index = await context.read_local(lambda txn: txn.applied)
        await _mark(context, previous_index)
        previous_index = index


async def _expire_manifests(context: ControllerContext) -> None:
    """Remove the deleted manifests that are older than the rollback window."""
    policy, version = await context.read_local(history_policy)
    now_ms = clock.cluster_ms()
    before_ms = max(0, now_ms - 1000 * policy.rollback_window_seconds)
    if await context.read_local(partial(has_expired_manifests, before_ms=before_ms)):
        before_ms = await context.read_local(partial(expiry_cutoff, before_ms=before_ms, now_ms=now_ms))
    while await context.read_local(partial(has_expired_manifests, before_ms=before_ms)):
        started = clock.monotonic()
        await context.propose_or_raise(ExpireManifests(before_ms, version))
        await throttle(started)


async def _mark(context: ControllerContext, previous_index: int) -> None:
    """Mark the blobs that are unreferenced now and were already in their repository in the previous round."""
    after: LinkCursor | None = START
    while after is not None:
        started = clock.monotonic()
        page, after = await context.read_local(partial(unreferenced_links, after=after, limit=PAGE_SIZE))
        now_ms = clock.cluster_ms()
        unmarked = [blob for blob in page if blob.marked_ms is None or clock.is_future(blob.marked_ms, now_ms)]
        due = [blob for blob in unmarked if blob.mod_index <= previous_index]
        for repository, digests in _batch_by_repository((blob.repository, blob.digest) for blob in due):
            await context.propose_or_raise(MarkBlobs(repository, digests, previous_index))
        await throttle(started)


async def _sweep_marked(context: ControllerContext, keep_seconds: float) -> None:
    """Remove from their repositories the blobs that were marked more than the grace period ago."""
    extended_seconds = await context.read_local(partial(grace_seconds, keep_seconds=keep_seconds))
    before_ms = clock.cluster_ms() - int(1000 * extended_seconds)
    after: LinkCursor | None = START
    while after is not None:
        started = clock.monotonic()
        page = await context.read_local(partial(marked_blobs, before_ms=before_ms, after=after, limit=PAGE_SIZE))
        settings = await context.read_local(current_settings)
        if page and settings.gc_grace_seconds != keep_seconds:
            return  # An operator who extends the grace period must not have to wait for the end of a long sweep.
        for repository, digests in _batch_by_repository((name, digest) for _, name, digest in page):
            await context.propose_or_raise(SweepBlobs(repository, digests, before_ms))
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
