"""The lease that selects which of the nodes sharing a bucket maintains it.

An object in the bucket names the lease holder, which renews it for as long as it runs. The lease only avoids duplicate
work. Maintenance is safe when two nodes do it at once, which can happen briefly when the lease changes hands.
"""

from __future__ import annotations

import logging

from consensus.system import clock
from node.storage.bucket.client import BucketClient, BucketErrorResponse

LEASE_KEY = "MAINTENANCE_LEASE"
RENEW_SECONDS = 60.0
TTL_SECONDS = 300.0

log = logging.getLogger(__name__)


class MaintenanceLease:
    """The maintenance lease, as seen by one process of the node `node_id`."""

    def __init__(self, client: BucketClient, node_id: str, *, ttl_seconds: float = TTL_SECONDS) -> None:
        self._client = client
        self._node_id = node_id
        self._ttl_seconds = ttl_seconds
        self._is_held = False
        self._checked_at = float("-inf")

    async def is_held(self) -> bool:
        """Return whether this node holds the lease, acquiring or renewing it if possible.

        The result may be up to a minute old. This runs in the connection's thread.

        Raises:
            StoreFailed: a request to the service failed.
        """
        if clock.monotonic() - self._checked_at >= min(RENEW_SECONDS, self._ttl_seconds / 4):
            was_held = self._is_held
            self._is_held = await self._acquire_or_renew()
            self._checked_at = clock.monotonic()
            if was_held != self._is_held:
                log.info("bucket_lease_changed", extra={"held": self._is_held})
        return self._is_held

    async def _acquire_or_renew(self) -> bool:
        lease = await self._client.find(LEASE_KEY)
        if lease:
            holder = await self._client.read(LEASE_KEY, 0, min(lease.size_bytes, 64))
            if holder == self._node_id.encode():
                await self._client.put(LEASE_KEY, holder)
                return True
            if lease.age_seconds < self._ttl_seconds:
                return False
            await self._client.delete([LEASE_KEY])

        try:
            await self._client.put(LEASE_KEY, self._node_id.encode(), replace=False)
        except BucketErrorResponse as error:
            if not error.is_conflict:
                raise
            return False
        return True
