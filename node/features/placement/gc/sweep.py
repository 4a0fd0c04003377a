"""Batching for jobs that scan a store and delete blobs while pushes and pulls continue."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Awaitable, Callable

from consensus.model.names import Digest
from replication.stores import StoreError, StoreUnavailable

BATCH_SIZE = 300
MAX_FAILED_BLOBS = 8  # If more blobs than this fail in one sweep, the store itself is considered faulty.

Remove = Callable[[list[Digest]], Awaitable[int]]

log = logging.getLogger(__name__)


async def sweep(digests: AsyncIterator[Digest], remove: Remove) -> int:
    """Pass `digests` to `remove` in batches of at most BATCH_SIZE, and return the total removed.

    If `remove` raises StoreError, the batch is split and retried, so it may receive a digest more than once. A single
    blob that keeps failing is skipped.

    Raises:
        StoreError: the store is unavailable, or more than a few blobs failed.
    """
    removed = 0
    batch = list[Digest]()
    errors = list[StoreError]()
    async for digest in digests:
        batch.append(digest)
        if len(batch) == BATCH_SIZE:
            removed += await _remove_or_bisect(remove, batch, errors)
            batch = []
    return removed + await _remove_or_bisect(remove, batch, errors)


async def _remove_or_bisect(remove: Remove, digests: list[Digest], errors: list[StoreError]) -> int:
    try:
        return await remove(digests)
    except StoreUnavailable:
        raise
    except StoreError as error:
        if len(digests) > 1:
            middle = len(digests) // 2
            removed = await _remove_or_bisect(remove, digests[:middle], errors)
            return removed + await _remove_or_bisect(remove, digests[middle:], errors)
        errors.append(error)
        if len(errors) > MAX_FAILED_BLOBS:
            raise
        log.warning("blob_delete_failed", extra={"digest": str(digests[0]), "reason": str(error)})
        return 0
