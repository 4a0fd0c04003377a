"""The controller that removes what interrupted writes leave in an S3 bucket."""

from __future__ import annotations

import asyncio

from node.management.controllers import ControllerContext


async def clean_up_bucket(context: ControllerContext) -> None:
    """Run the cleanup on the S3 client's own event loop, until cancelled."""
    # Only nodes with a bucket load the S3 client.
    from node.storage.s3.cleanup import MIN_AGE_SECONDS, BucketCleanup, run_cleanup_loop
    from node.storage.s3.store import S3Store

    store = context.blobs
    assert isinstance(store, S3Store)
    min_age_seconds = max(MIN_AGE_SECONDS, 2 * context.config.limits.upload_idle_seconds)
    cleanup = BucketCleanup(store.s3, min_age_seconds)
    await asyncio.wrap_future(store.s3.submit(run_cleanup_loop(cleanup, store.lease)))
