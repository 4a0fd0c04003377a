"""The controller that removes what interrupted writes leave in a bucket."""

from __future__ import annotations

import asyncio

from node.management.controllers import ControllerContext


async def clean_up_bucket(context: ControllerContext) -> None:
    """Run the cleanup on the bucket client's own event loop, until cancelled."""
    # Only nodes with a bucket load these modules.
    from node.storage.bucket.cleanup import MIN_AGE_SECONDS, BucketCleanup, run_cleanup_loop
    from node.storage.bucket.store import BucketStore

    store = context.blobs
    assert isinstance(store, BucketStore)
    min_age_seconds = max(MIN_AGE_SECONDS, 2 * context.config.limits.upload_idle_seconds)
    cleanup = BucketCleanup(store.client, min_age_seconds)
    await asyncio.wrap_future(store.client.submit(run_cleanup_loop(cleanup, store.lease)))
