"""Removes garbage from a bucket.

There are three kinds: abandoned multipart uploads, links superseded by a later push of the same blob, and data objects
whose links a node has deleted.

A data object is removed only if it has a deletion marker (see `objects`). A client may still be reading it, and a
concurrent push may link it again, so it must also be old and have had no link in the previous round either.
"""

from __future__ import annotations

import asyncio
import logging
from dataclasses import dataclass

from consensus.system import clock
from node.storage.bucket import objects
from node.storage.bucket.client import BucketClient, BucketErrorResponse
from node.storage.bucket.key_set import KeySet
from node.storage.bucket.lease import MaintenanceLease
from node.storage.bucket.links import Link, all_links, data_key, newest_first
from replication.stores import StoreError

ROUND_SECONDS = 7200.0
MIN_AGE_SECONDS = 2 * 86400.0
RETRY_SECONDS = 600.0
INITIAL_DELAY_SECONDS = 60.0  # Initial delay, because a node that has just started has other work to do.
SLEEP_RATIO = 2.0  # The cleanup sleeps this many times as long as it works.
MAX_TRACKED = 100_000  # The most multipart uploads, and the most unlinked objects, tracked between rounds.

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class CleanupResult:
    """The number of items of each kind that a cleanup round removed."""

    multipart_uploads: int
    links: int
    objects: int


class BucketCleanup:
    """The cleanup of one bucket. It runs in the connection's thread.

    Several cleanups may safely run at the same time. `min_age_seconds` is the longest time that an upload may take.
    """

    def __init__(self, client: BucketClient, min_age_seconds: float = MIN_AGE_SECONDS) -> None:
        self._client = client
        self._min_age_seconds = min_age_seconds
        self._upload_start_times: dict[str, float] = {}  # Start times of multipart uploads, by upload id.
        self._unlinked: set[str] = set()  # Data objects that had no link in the previous round.

    async def run_round(self) -> CleanupResult:
        """Run one cleanup pass over the whole bucket.

        Raises:
            StoreFailed: a request to the service failed.
        """
        multipart_uploads = await self._abort_stale_uploads()
        names = KeySet()
        links = await self._remove_superseded_links(names)
        return CleanupResult(multipart_uploads, links, await self._remove_unlinked_objects(names))

    async def _abort_stale_uploads(self) -> int:
        """Abort multipart uploads that started too long ago, and return their number.

        Some services do not report the start time, in which case the time at which the upload was first listed is used.
        """
        aborted = 0
        start_times = dict[str, float]()
        async for upload in self._client.unfinished_uploads(data_key("")):
            started_at = upload.started_at or self._upload_start_times.get(upload.upload_id, upload.listed_at)
            if upload.listed_at - started_at > self._min_age_seconds:
                aborted += await self._abort_one(upload.key, upload.upload_id)
            elif len(start_times) < MAX_TRACKED:
                start_times[upload.upload_id] = started_at

        self._upload_start_times = start_times
        return aborted

    async def _abort_one(self, key: str, upload_id: str) -> bool:
        """Abort one multipart upload. Return False if it has already ended."""
        try:
            await self._client.abort_multipart(key, upload_id)
        except BucketErrorResponse as error:
            if error.status != 404:
                raise
            return False
        return True

    async def _remove_superseded_links(self, names: KeySet) -> int:
        """Remove all but the newest link of each blob, and return the number removed.

        The names of the data objects that the remaining links point to are added to `names`.
        """
        removed = 0
        blob_links: list[Link] = []
        started = clock.monotonic()
        async for links in all_links(self._client):
            for link in links:
                if blob_links and blob_links[0].digest != link.digest:
                    removed += await self._keep_newest(blob_links, names)
                    blob_links = []
                blob_links.append(link)
            started = await _throttle(started)
        if blob_links:
            removed += await self._keep_newest(blob_links, names)
        names.freeze()
        return removed

    async def _keep_newest(self, links: list[Link], names: KeySet) -> int:
        """Remove the older links of one blob, unless they may lead to its only intact copy. Return their number."""
        newest, *older = sorted(links, key=newest_first)
        names.add(newest.name)
        if not older or not await objects.has_data(self._client, newest):
            for link in older:
                names.add(link.name)
            return 0

        await objects.unlink(self._client, [link for link in older if link.name != newest.name])
        await self._client.delete([link.key for link in older if link.name == newest.name])
        return len(older)

    async def _remove_unlinked_objects(self, names: KeySet) -> int:
        """Remove marked data objects that are unlinked for the second round in a row, and return their number."""
        unlinked: set[str] = set()
        obsolete_markers: list[str] = []
        async for marker in objects.list_objects(self._client, objects.marker_key("")):
            if marker.name not in names:
                unlinked.add(marker.name)
            elif marker.age_seconds > self._min_age_seconds:  # A push has linked the object again.
                obsolete_markers.append(objects.marker_key(marker.name))
            if len(unlinked) + len(obsolete_markers) >= MAX_TRACKED:
                break
        await self._client.delete(obsolete_markers)

        due = unlinked & self._unlinked
        if due:
            async for listed in objects.list_objects(self._client, data_key("")):
                if listed.age_seconds < self._min_age_seconds:
                    due.discard(listed.name)
        await objects.delete_data(self._client, due)
        self._unlinked = unlinked - due
        return len(due)


async def run_cleanup_loop(cleanup: BucketCleanup, lease: MaintenanceLease) -> None:
    """Run cleanup rounds until cancelled, whenever this node holds the maintenance lease.

    Nothing awaits this task, so it logs every error and continues.
    """
    await asyncio.sleep(INITIAL_DELAY_SECONDS)
    while True:
        pause = RETRY_SECONDS
        try:
            if await lease.is_held():
                result = await cleanup.run_round()
                log.info(
                    "bucket_cleanup_completed",
                    extra={"multipart_uploads": result.multipart_uploads, "objects": result.objects},
                )
            pause = ROUND_SECONDS
        except StoreError as error:
            log.warning("bucket_cleanup_failed", extra={"reason": str(error)})
        except Exception as error:
            log.critical("bucket_cleanup_crashed", extra={"reason": repr(error)}, exc_info=error)
        await asyncio.sleep(pause)


async def _throttle(started: float) -> float:
    await asyncio.sleep(SLEEP_RATIO * (clock.monotonic() - started))
    return clock.monotonic()
