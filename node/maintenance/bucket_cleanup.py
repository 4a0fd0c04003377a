"""The controller that lists a bucket for all other jobs, and then removes its garbage."""

from __future__ import annotations

import asyncio
import logging
import math
from typing import TYPE_CHECKING

from consensus.model.policy import RESIDENCY_KIND
from consensus.system import clock
from node.cluster.settings import SETTINGS_KIND, current_settings
from node.cluster.store_listing import LossCheck
from node.management.controllers import ControllerContext
from replication.stores import StoreError

if TYPE_CHECKING:
    from node.storage.bucket.cleanup import BucketCleanup

LISTING_SECONDS = 86400.0  # The time between two listings, unless the grace period of garbage collection is shorter.
EARLY_LISTING_SECONDS = 600.0  # The delay of the listing that follows a failure, or a change to the residency rules.
CHECK_SECONDS = 30.0

log = logging.getLogger(__name__)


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

    loss_check = LossCheck(store)
    changes = context.watch(RESIDENCY_KIND, SETTINGS_KIND)
    listed_at = -math.inf
    due_at = math.inf  # The time of an early listing.
    listed_rules = 0  # The version of the residency rules at the last listing. They need the list of cached copies.
    while True:
        settings = await context.read_local(current_settings)
        rules = await context.read_local(lambda txn: txn.kind_mod_index(RESIDENCY_KIND))
        now = clock.monotonic()
        if rules != listed_rules:
            due_at = min(due_at, now + EARLY_LISTING_SECONDS)

        is_due = now >= min(due_at, listed_at + settings.capped_by_grace(LISTING_SECONDS))
        if await store.is_maintainer() and (await loss_check.has_lost_blob(context.read_local) or is_due):
            is_listed = await _list_and_clean_up(context, cleanup)
            listed_at = clock.monotonic()
            listed_rules = rules
            due_at = math.inf if is_listed else listed_at + EARLY_LISTING_SECONDS
        await changes.wait(settings.capped_by_grace(CHECK_SECONDS))


async def _list_and_clean_up(context: ControllerContext, cleanup: BucketCleanup) -> bool:
    """Return whether the listing has succeeded. A cleanup that fails is repeated after the next one."""
    is_listed = False
    try:
        await context.blobs.renew_listing()
        is_listed = True
        result = await asyncio.wrap_future(cleanup.client.submit(cleanup.run_round()))
    except StoreError as error:
        log.warning("bucket_cleanup_failed", extra={"reason": str(error)})
    else:
        log.info(
            "bucket_cleanup_completed", extra={"multipart_uploads": result.multipart_uploads, "objects": result.objects}
        )
    return is_listed
