"""The lease that selects which of the nodes sharing a bucket maintains it.

An object in the bucket names the lease holder, which renews it for as long as it runs. The lease only avoids duplicate
work. Maintenance is safe when two nodes do it at once, which can happen briefly when the lease changes hands.
"""

from __future__ import annotations

import logging

from consensus.system import clock
from node.storage.s3.client import CONFLICT_STATUSES, S3Connection, S3ErrorResponse, response_time

LEASE_KEY = "MAINTENANCE_LEASE"
RENEW_SECONDS = 60.0
TTL_SECONDS = 300.0

log = logging.getLogger(__name__)


class MaintenanceLease:
    """The maintenance lease, as seen by one process of the node `node_id`."""

    def __init__(self, s3: S3Connection, node_id: str, *, ttl_seconds: float = TTL_SECONDS) -> None:
        self._s3 = s3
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
        key = self._s3.settings.prefix + LEASE_KEY
        response = await self._s3.call("list_objects_v2", Prefix=key, MaxKeys=1)
        for entry in response.get("Contents", ()):
            if entry["Key"] != key:
                continue
            if await self._read_holder(key, entry["Size"]) == self._node_id:
                await self._s3.call("put_object", Key=key, Body=self._node_id.encode())
                return True
            if response_time(response) - entry["LastModified"].timestamp() < self._ttl_seconds:
                return False
            await self._s3.call("delete_object", Key=key)

        try:
            await self._s3.call("put_object", Key=key, Body=self._node_id.encode(), IfNoneMatch="*")
        except S3ErrorResponse as error:
            if error.status not in CONFLICT_STATUSES:
                raise
            return False
        return True

    async def _read_holder(self, key: str, size_bytes: int) -> str:
        if not size_bytes:
            return ""
        content = await self._s3.read(key, 0, min(size_bytes, 64))
        return content.decode("ascii", "replace")
