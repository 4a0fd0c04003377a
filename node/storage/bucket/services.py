"""Selects the client for a bucket. Each library takes about half a second to import, so only the one in use is."""

from __future__ import annotations

from functools import partial

from node.config.buckets import AzureConfig, BucketConfig, GcsConfig
from node.runtime import threads
from node.storage.bucket.client import BucketClient


def connect(settings: BucketConfig) -> BucketClient:
    """Open a client for the bucket. Blocks, and raises the errors of `BucketClient.open`."""
    if isinstance(settings, AzureConfig):
        from node.storage.bucket.azure import AzureClient

        return AzureClient(settings).open()
    if isinstance(settings, GcsConfig):
        from node.storage.bucket.gcs import GcsClient

        return GcsClient(settings).open()

    from node.storage.bucket.s3 import S3Client

    return S3Client(settings).open()


async def connect_in_thread(settings: BucketConfig) -> BucketClient:
    """Like `connect`, without blocking. If the caller is cancelled, the client is closed once it has opened."""
    return await threads.acquire_in_new_thread(partial(connect, settings), lambda client: client.close())
