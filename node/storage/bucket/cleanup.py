"""Removes garbage from a bucket.

There are three kinds: abandoned multipart uploads, links superseded by a later push of the same blob, and data objects
whose links a node has deleted.

A data object is removed only if it has a deletion marker (see `objects`). A client may still be reading it, and a
concurrent push may link it again, so the object and its marker must be old, and its blob must have no link to it.
That is looked up for each object, because a listing that a service cuts short must not delete anything.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

from consensus.errors import InvalidName
from consensus.model.names import Digest
from node.storage.bucket import objects
from node.storage.bucket.client import BucketClient, BucketErrorResponse, ObjectInfo
from node.storage.bucket.links import UUID, data_key, links_of
from node.storage.bucket.listing import BucketListing

MIN_AGE_SECONDS = 2 * 86400.0
MIN_MARKER_SECONDS = 7200.0
MAX_MARKER_BYTES = 256
MAX_TRACKED = 100_000  # The most multipart uploads, and the most blobs with several links, that one round handles.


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

    def __init__(self, client: BucketClient, listing: BucketListing, min_age_seconds: float = MIN_AGE_SECONDS) -> None:
        self.client = client
        self._listing = listing
        self._min_age_seconds = min_age_seconds
        self._upload_start_times: dict[str, float] = {}  # Start times of multipart uploads, by upload id.

    async def run_round(self) -> CleanupResult:
        """Remove the garbage. The last listing shows which blobs have several links.

        Raises:
            StoreFailed: a request to the service failed.
        """
        data_objects = await self._remove_unlinked_objects()
        links = 0
        for digest in await asyncio.to_thread(self._listing.with_several_links, MAX_TRACKED):
            links += await self._keep_newest(digest)
        return CleanupResult(await self._abort_stale_uploads(), links, data_objects)

    async def _abort_stale_uploads(self) -> int:
        """Abort multipart uploads that started too long ago, and return their number.

        Some services do not report the start time, in which case the time at which the upload was first listed is used.
        """
        aborted = 0
        start_times = dict[str, float]()
        async for upload in self.client.unfinished_uploads(data_key("")):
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
            await self.client.abort_multipart(key, upload_id)
        except BucketErrorResponse as error:
            if error.status != 404:
                raise
            return False
        return True

    async def _keep_newest(self, digest: Digest) -> int:
        """Remove the older links of one blob, unless they may lead to its only intact copy. Return their number."""
        links = await links_of(self.client, digest)
        if len(links) < 2 or not await objects.has_data(self.client, links[0]):
            return 0

        newest, *older = links
        await objects.unlink(self.client, [link for link in older if link.name != newest.name])
        await self.client.delete([link.key for link in older if link.name == newest.name])
        return len(older)

    async def _remove_unlinked_objects(self) -> int:
        """Remove the data objects that were marked long ago and have no link. Return their number."""
        removed = 0
        min_marker_seconds = min(MIN_MARKER_SECONDS, self._min_age_seconds)
        async for page in self.client.pages(objects.marker_key("")):
            due = []
            obsolete_markers = []
            for marker in page.objects:
                name = marker.key.removeprefix(objects.marker_key(""))
                if not UUID.fullmatch(name) or marker.age_seconds < min_marker_seconds:
                    continue
                digest = await self._digest_in(marker)
                if digest is None:
                    continue

                is_linked = any(link.name == name for link in await links_of(self.client, digest))
                if not is_linked and await self._is_old(name):
                    due.append(name)
                elif is_linked and marker.age_seconds > self._min_age_seconds:  # A push has linked it again.
                    obsolete_markers.append(marker.key)

            await self.client.delete(obsolete_markers)
            await objects.delete_data(self.client, due)
            removed += len(due)
        return removed

    async def _digest_in(self, marker: ObjectInfo) -> Digest | None:
        """Return the digest that a marker contains, or None if it has none or has just been deleted."""
        if not 0 < marker.size_bytes <= MAX_MARKER_BYTES:
            return None
        try:
            content = await self.client.read(marker.key, 0, marker.size_bytes)
            return Digest.parse(content.decode("ascii", "replace"))
        except InvalidName:
            return None
        except BucketErrorResponse as error:
            if error.status != 404:
                raise
            return None

    async def _is_old(self, name: str) -> bool:
        """Return whether a data object is gone already, or is too old for an upload to link it."""
        stored = await self.client.find(data_key(name))
        return stored is None or stored.age_seconds >= self._min_age_seconds
