"""Selects the client for a bucket. Each library takes about half a second to import, so only the one in use is."""

from __future__ import annotations

from node.config.buckets import BucketConfig
from node.storage.bucket.client import BucketClient


def connect(settings: BucketConfig) -> BucketClient:
    """Open a client for the bucket. Blocks, and raises the errors of `BucketClient.open`."""
    from node.storage.bucket.s3 import S3Client

    return S3Client(settings).open()
