"""The controller that lists a bucket for all other jobs, and then removes its garbage."""

from __future__ import annotations

import asyncio
import logging
import math
from contextlib import suppress
from typing import TYPE_CHECKING

from consensus.model.policy import RESIDENCY_KIND
from consensus.system import clock
from node import pace
from node.cluster.settings import SETTINGS_KIND, ClusterSettings, current_settings
from node.cluster.store_listing import LossCheck
from node.management.controllers import ControllerContext
from node.storage.base import NodeStore
from replication.stores import StoreError

if TYPE_CHECKING:
    from node.storage.bucket.cleanup import BucketCleanup

LISTING_SECONDS = 86400.0  # The time between two listings. A shorter grace period of garbage collection shortens it.
EARLY_LISTING_SECONDS = 600.0  # The delay of the listing that follows a failure, or a change to the residency rules.
CHECK_SECONDS = 30.0

log = logging.getLogger(__name__)


class ListingSchedule:
    """Decides when a bucket is listed. The first listing is due at once. All times are monotonic."""

    def __init__(self) -> None:
        self._ended_at = -math.inf
        self._duration_seconds = 0.0
        self._early_at = math.inf
        self._rules_version = 0

    def is_due(self, settings: ClusterSettings, rules_version: int) -> bool:
        """Return whether to list now. New residency rules need a listing, to find the cached copies that they deny."""
        now = clock.monotonic()
        if rules_version != self._rules_version:
            self._rules_version = rules_version
            self._early_at = min(self._early_at, now + EARLY_LISTING_SECONDS)

        paced_seconds = pace.BUCKET_LISTING.pause_after(self._duration_seconds)
        pause_seconds = max(settings.capped_by_grace(LISTING_SECONDS), paced_seconds)
        return now >= min(self._early_at, self._ended_at + min(pause_seconds, LISTING_SECONDS))

    def record_listing(self, started_at: float, *, has_succeeded: bool) -> None:
        """Record that a listing has just ended."""
        self._ended_at = clock.monotonic()
        self._duration_seconds = self._ended_at - started_at
        self._early_at = math.inf if has_succeeded else self._ended_at + EARLY_LISTING_SECONDS


async def clean_up_bucket(context: ControllerContext) -> None:
    """Run until cancelled. Of the nodes that share a bucket, only its maintainer does the work."""
    # Only nodes with a bucket load these modules.
    from node.storage.bucket.cleanup import MIN_AGE_SECONDS, BucketCleanup
    from node.storage.bucket.store import BucketStore

    store = context.blobs
    assert isinstance(store, BucketStore)
    min_age_seconds = max(MIN_AGE_SECONDS, 2 * context.config.limits.upload_idle_seconds)
    cleanup = BucketCleanup(store.client, store.listing, min_age_seconds)
    await context.state_watch.until_caught_up()  # Other jobs compare each listing with the state only once.

    schedule = ListingSchedule()
    loss_check = LossCheck(store)
    changes = context.watch(RESIDENCY_KIND, SETTINGS_KIND)
    while True:
        settings = await context.read_local(current_settings)
        rules_version = await context.read_local(lambda txn: txn.kind_mod_index(RESIDENCY_KIND))
        is_due = schedule.is_due(settings, rules_version)
        with suppress(StoreError):  # The health check reports a bucket that does not respond.
            if await store.is_maintainer() and (await loss_check.has_lost_blob(context.read_local) or is_due):
                await _list_and_clean_up(store, cleanup, schedule)
        await changes.wait(settings.capped_by_grace(CHECK_SECONDS))


async def _list_and_clean_up(store: NodeStore, cleanup: BucketCleanup, schedule: ListingSchedule) -> None:
    """List the bucket, and remove its garbage. A cleanup that fails is repeated after the next listing."""
    started_at = clock.monotonic()
    is_listed = False
    try:
        await store.renew_listing()
        is_listed = True
        result = await asyncio.wrap_future(cleanup.client.submit(cleanup.run_round()))
    except StoreError as error:
        log.warning("bucket_cleanup_failed", extra={"reason": str(error)})
    else:
        log.info(
            "bucket_cleanup_completed", extra={"multipart_uploads": result.multipart_uploads, "objects": result.objects}
        )
    schedule.record_listing(started_at, has_succeeded=is_listed)
