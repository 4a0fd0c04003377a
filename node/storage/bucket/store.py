"""The blob store in a bucket. Several nodes may use the same bucket at once, and then share one store.

Uploads from clients and downloads from other regions are staged in local files and sent to the bucket while they are
being received (see `multipart`). Once the content is complete and verified, a link object makes it a blob (see
`links`). As a result, memory use stays flat, any gateway can handle any request of an upload, and a temporary outage of
the service causes delay but no data loss.

There are no locks. A blob is removed by deleting its links, and only if they are older than AGE_MARGIN_SECONDS. A push
relies on an existing blob only if its link is younger than that, and otherwise creates a new link. The data object is
deleted much later (see `cleanup`), so a reader that has the blob open can read it to the end. Only `erase` deletes a
data object at once.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Collection, Coroutine, Iterable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from cachetools import TTLCache

from consensus.model.names import Digest, StoreId
from consensus.system import clock, entropy
from consensus.system.timeouts import timeout_in_steps
from node.runtime import threads
from node.runtime.launch import SCRATCH_DIRECTORY
from node.storage.base import (
    ERASE_DELAY_SECONDS,
    MAX_RECORD_BYTES,
    MAX_UNKNOWN_OBJECTS,
    PROBE_CONTENT,
    NodeStore,
    StillUnused,
    StoreRecord,
    disk_errors,
)
from node.storage.bucket import objects
from node.storage.bucket.client import BucketClient, BucketErrorResponse, describe_timeout
from node.storage.bucket.identity import MARKER_KEY
from node.storage.bucket.lease import MaintenanceLease
from node.storage.bucket.links import Link, all_links, data_key, link_key, links_of
from node.storage.bucket.listing import BucketListing
from node.storage.bucket.multipart import MultipartUpload, PartMemoryBudget
from node.storage.bucket.reader import BucketReader, ReadAheadBudget
from node.storage.syscalls import check_write_back
from replication.stores import BlobNotFound, StoreFailed, StoreUnavailable

AGE_MARGIN_SECONDS = 3600.0
LINK_CACHE_SECONDS = 5.0  # How long a link stays cached. The data object outlives its link by at least this long.
LINK_CACHE_SIZE = 4096
LISTING_FILE = "bucket-listing"
MAX_CONCURRENT_LOOKUPS = 16
PRESIGNED_URL_SECONDS = 1200
# A bucket with versioning keeps every write for days. MinIO warns above 100 versions of an object, and Azure advises
# fewer than 1,000. Each day of a month therefore has its own probe object, which is replaced at most 96 times that day.
PROBE_REPLACE_SECONDS = 900.0
PROBE_OBJECTS = 31
GC_CHECKPOINT_BYTES = 64  # Checkpoints are padded to this length, because a read needs the exact range.
THREADS = 40  # More than for a disk, because some threads wait for the service.


@dataclass(slots=True)
class _CachedLink:
    """The lookup of a blob's link, which may still be running, and the URL that was signed for it, if any."""

    lookup: Future[Link]
    url: str = ""


class BucketStore(NodeStore):
    """A BlobStore in a bucket. `directory` holds the local staging files."""

    stores_locally = False

    def __init__(
        self,
        directory: Path,
        client: BucketClient,
        *,
        store_id: StoreId,
        node_id: str,
        min_free_bytes: int,
        age_margin_seconds: float = AGE_MARGIN_SECONDS,
    ) -> None:
        super().__init__(directory, min_free_bytes, THREADS)
        self.committers = ThreadPoolExecutor(THREADS, thread_name_prefix="blob-commit")
        # By directory, for the uploads that this process has locked.
        self.multipart_uploads: dict[Path, MultipartUpload] = {}
        self.client = client
        self.lease = MaintenanceLease(client, node_id)
        self._store_id = store_id
        self._gc_checkpoint_key = f"gc-checkpoints/{node_id}"
        self._probe_prefix = f"probes/{node_id}"
        self._probe_replaced_at = -math.inf
        self.age_margin_seconds = age_margin_seconds
        self._part_budget = PartMemoryBudget(client.settings.part_bytes)
        self._read_ahead_budget = ReadAheadBudget()
        self.listing = BucketListing(client, directory / SCRATCH_DIRECTORY / LISTING_FILE)
        self._link_cache = TTLCache[Digest, _CachedLink](LINK_CACHE_SIZE, LINK_CACHE_SECONDS, clock.monotonic)

    @property
    def store_id(self) -> StoreId:
        """The id of the store, which is shared by all nodes that use the bucket."""
        return self._store_id

    @property
    def location(self) -> str:
        """The store as an operator knows it."""
        return f"the bucket {self.client.settings.location}".removesuffix("/")

    async def probe_read(self, seconds: float) -> None:
        """List and read the marker object, because a pull needs both kinds of request."""
        await self._run(_within(seconds, self._check_marker()))

    async def probe_write(self, seconds: float) -> None:
        """Write this node's probe object, and read it back.

        Most writes have the condition that the object does not exist. The service checks the permission and then
        refuses them, so they create no version. The first probe and each one after a failure replace the object.
        """
        now = clock.monotonic()
        replace = now - self._probe_replaced_at >= PROBE_REPLACE_SECONDS
        try:
            await self._run(_within(seconds, self._write_probe_object(replace=replace)))
        except StoreFailed:
            self._probe_replaced_at = -math.inf
            raise
        if replace:
            self._probe_replaced_at = now

    async def stat(self, digest: Digest) -> int:
        """Return the size of a blob in bytes, from its link."""
        return (await self._cached_link(digest)).size_bytes

    async def open(self, digest: Digest) -> BucketReader:
        """Open a blob for reading. If it is deleted, it stays readable for at least an hour."""
        link = await self._cached_link(digest)
        key = data_key(link.name)

        def fetch(start: int, stop: int) -> Future[bytes]:
            return self.client.submit(self.client.read(key, start, stop))

        return BucketReader(fetch, link.size_bytes, self._read_ahead_budget, link.name)

    async def quarantine(self, digest: Digest, name: str) -> bool:
        """Delete a blob's links to the data object `name`, and return whether there were any.

        The object gets no deletion marker, so it stays in the bucket as an unknown object.
        """
        links = await self._run(links_of(self.client, digest))
        keys = [link.key for link in links if link.name == name]
        await self._run(self.client.delete(keys))
        self._link_cache.pop(digest, None)
        if len(keys) == len(links):
            await asyncio.to_thread(self.listing.forget, [digest])
        return bool(keys)

    async def delete(self, digest: Digest) -> None:
        """Delete the links of a blob. Other processes may still find the blob for a few seconds."""
        self._link_cache.pop(digest, None)
        await self._run(self._delete(digest))

    async def digests(self) -> AsyncIterator[Digest]:
        """Yield the digest of every blob. This lists the whole bucket."""
        link_pages = all_links(self.client)
        last = None

        async def next_page() -> list[Link] | None:
            return await anext(link_pages, None)

        while (links := await self._run(next_page())) is not None:
            for link in links:
                if link.digest != last:
                    last = link.digest
                    yield link.digest

    async def renew_listing(self) -> None:
        """List all blobs into `listing`. This costs one request per 1,000 blobs."""
        await asyncio.wrap_future(self.client.submit(self.listing.renew()))

    def close(self) -> None:
        """Wait for running jobs, shut down the thread pools, and close the listing. Idempotent."""
        super().close()
        self.listing.close()

    async def is_maintainer(self) -> bool:
        """Return whether this node holds the bucket's maintenance lease."""
        return await self._run(self.lease.is_held())

    async def is_empty(self) -> bool:
        """Return whether the bucket has no data object."""
        return await self._run(self.client.first(data_key(""))) is None

    async def read_record(self, record: StoreRecord) -> bytes:
        """Return the content of a record's object, or no bytes if it does not exist."""
        stored = await self._run(self.client.find(record))
        if stored is None:
            return b""
        return await self._run(self.client.read(record, 0, min(stored.size_bytes, MAX_RECORD_BYTES)))

    async def write_record(self, record: StoreRecord, content: bytes) -> None:
        """Replace a record's object."""
        await self._run(self.client.put(record, content))

    async def erase(
        self, digests: Collection[Digest], still_unused: StillUnused, sizes: Mapping[Digest, int]
    ) -> set[Digest]:
        """Delete the links and the data objects of blobs.

        The deletion markers come first, so that later pushes store a new copy, and a crash at any point loses nothing.
        The links of a blob are restored if it has come into use all the same.
        """
        links_by_blob = await self._run(self._links_of_each(digests))
        links = [link for blob_links in links_by_blob for link in blob_links]
        copies = {link.name: link.digest for link in links}
        if sizes:
            copies |= await self._run(objects.unlinked_copies(self.client, sizes))
        if not copies:
            return set()

        await self._run(objects.mark_deleted(self.client, copies))
        await asyncio.sleep(ERASE_DELAY_SECONDS)
        candidates = {*await still_unused()}
        links = [link for link in links if link.digest in candidates]

        unused: set[Digest] = set()
        try:
            await self._run(self.client.delete([link.key for link in links]))
            await asyncio.sleep(LINK_CACHE_SECONDS)
            unused = candidates.intersection(await still_unused())
        finally:
            await self._run(self._restore_links([link for link in links if link.digest not in unused]))
            await asyncio.to_thread(self.listing.forget, unused)

        await self._run(objects.delete_data(self.client, [name for name, digest in copies.items() if digest in unused]))
        return unused.intersection(copies.values())

    async def retained_copies(self) -> str:
        """Describe the copies of deleted objects that the service may keep, or return "" if it keeps none."""
        return await self._run(self.client.retained_copies(data_key("")))

    async def unknown_objects(self, min_age_seconds: float) -> dict[str, int]:
        """Return the sizes of the old data objects that have no listed link and no deletion marker, by name."""
        return await self._run(objects.unknown_objects(self.client, self.listing, min_age_seconds, MAX_UNKNOWN_OBJECTS))

    async def delete_unknown_objects(self, names: Collection[str]) -> int:
        """Delete the data objects that a second scan still finds to be unknown.

        S3 dates a multipart object from the start of its upload, so one that is about to be linked can look old.
        """
        await asyncio.sleep(2 * LINK_CACHE_SECONDS)
        await self.renew_listing()
        unknown = [name for name in await self.unknown_objects(float("-inf")) if name in names]
        await self._run(objects.delete_data(self.client, unknown))
        return len(unknown)

    async def read_gc_checkpoint(self) -> str:
        """Return this node's garbage collection checkpoint, or "" if there is none."""
        try:
            content = await self._run(self.client.read(self._gc_checkpoint_key, 0, GC_CHECKPOINT_BYTES))
        except BucketErrorResponse as error:
            if error.status != 404:
                raise
            return ""
        return content.decode("ascii", "replace")

    async def write_gc_checkpoint(self, text: str) -> None:
        """Save this node's garbage collection checkpoint in the bucket."""
        content = text.ljust(GC_CHECKPOINT_BYTES).encode("ascii")
        await self._run(self.client.put(self._gc_checkpoint_key, content))

    async def presign_url(self, digest: Digest) -> str:
        """Return a presigned URL that allows reading the blob without credentials for a limited time.

        The bucket has responded within the last LINK_CACHE_SECONDS.

        Raises:
            BlobNotFound: the blob is not in the store.
            StoreFailed: the service failed.
        """
        cached = await self._look_up(digest)
        if not cached.url:
            key = data_key(cached.lookup.result().name)
            cached.url = await self._run(self.client.presign_url(key, PRESIGNED_URL_SECONDS))
        return cached.url

    def was_listed(self, digest: Digest) -> bool:
        """Return whether the last listing has the blob. This makes no request."""
        return self.listing.has(digest)

    def listed_ms(self) -> int:
        """Return the Unix time at which the last listing started, or 0."""
        return self.listing.started_ms

    def listed_with_prefix(self, prefix: bytes) -> set[bytes]:
        """Return the packed digests in the last listing that have a prefix."""
        return self.listing.with_prefix(prefix)

    def random_listed_blob(self) -> Digest | None:
        """Return a random blob of the last listing, or None if it is empty."""
        return self.listing.random_blob()

    def size_of(self, digest: Digest) -> int:
        """Return the size of a blob in bytes, bypassing the link cache. Blocks."""
        return self.client.wait(self._newest_link(digest)).size_bytes

    def sizes_of(self, digests: Collection[Digest]) -> dict[Digest, int]:
        """Return the sizes in bytes of those blobs that are present, with concurrent requests. Blocks."""
        links_by_blob = self.client.wait(self._links_of_each(digests))
        return {digest: links[0].size_bytes for digest, links in zip(digests, links_by_blob, strict=True) if links}

    def confirm(self, digest: Digest, size_bytes: int) -> bool:
        """Return whether the blob is stored with this size. If its link is old, create a new one. Blocks."""
        return self.client.wait(self._confirm(digest, size_bytes))

    def adopt(self, source: Path | str, digest: Digest, size_bytes: int) -> None:
        """Finish uploading `source`, create the blob's link, and delete the file. Blocks.

        The uploaded bytes were read back from the disk, so the file is checked for writeback errors before it is
        linked.
        """
        source = Path(source)
        name = self.client.wait(self._send(source.parent, size_bytes))
        with disk_errors("checking a staged file for write errors"), source.open("rb") as file:
            try:
                check_write_back(file.fileno())
            except OSError:
                source.unlink()
                raise

        key = link_key(digest, name, size_bytes)
        self.client.wait(self.client.put(key, b""))
        with disk_errors("removing a staged file after its upload to the bucket"):
            source.unlink()

    def older_than(self, digests: Iterable[Digest], cutoff: float) -> list[Digest]:
        """Return the digests whose newest link predates `cutoff` by more than the age margin."""
        age_seconds = self.age_margin_seconds + clock.wall_ms() / 1000 - cutoff
        links_by_blob = self.client.wait(self._links_of_each(digests))
        return [links[0].digest for links in links_by_blob if links and links[0].age_seconds > age_seconds]

    def remove_older_than(self, digests: Iterable[Digest], cutoff: float) -> int:
        """Delete the links of the blobs that `older_than` would return, and return their total size."""
        age_seconds = self.age_margin_seconds + clock.wall_ms() / 1000 - cutoff
        links_by_blob = self.client.wait(self._links_of_each(digests))
        old = [links for links in links_by_blob if links and links[0].age_seconds > age_seconds]
        self.client.wait(objects.unlink(self.client, [link for links in old for link in links]))
        self.listing.forget([links[0].digest for links in old])
        return sum(links[0].size_bytes for links in old)

    async def stored_before(self, digests: Collection[Digest], cutoff: float) -> list[Digest]:
        """Return the blobs whose newest link predates `cutoff`, by the service's clock or by this machine's."""
        age_seconds = clock.wall_ms() / 1000 - cutoff
        links_by_blob = await self._run(self._links_of_each(digests))
        newest = [links[0] for links in links_by_blob if links]
        return [link.digest for link in newest if link.created_at < cutoff or link.age_seconds > age_seconds]

    async def latest_time_ms(self) -> int:
        """Return the time that the service has given the newest link. This lists the whole bucket."""

        async def scan() -> float:
            latest = 0.0
            async for links in all_links(self.client):
                for link in links:
                    latest = max(latest, link.created_at)
            return latest

        return round(await self._run(scan()) * 1000)

    def new_multipart_upload(self, directory: Path) -> MultipartUpload:
        """Return a new multipart upload for the file `data` in `directory`, with nothing sent yet."""
        return MultipartUpload(self.client, directory, self._part_budget)

    async def _run[T](self, work: Coroutine[Any, Any, T]) -> T:
        return await threads.wait_for_result(self.client.submit(work))

    async def _check_marker(self) -> None:
        marker = await self.client.find(MARKER_KEY)
        name = self.client.settings.prefix + MARKER_KEY
        if marker is None or not marker.size_bytes:
            raise StoreUnavailable(f"the object {name} is missing")
        content = await self.client.read(MARKER_KEY, 0, min(marker.size_bytes, MAX_RECORD_BYTES))
        if self._store_id.encode() not in content:
            raise StoreUnavailable(f"the object {name} names another store")

    async def _write_probe_object(self, *, replace: bool) -> None:
        day = clock.wall_ms() // 86_400_000
        key = f"{self._probe_prefix}-{day % PROBE_OBJECTS}"
        try:
            await self.client.put(key, PROBE_CONTENT, replace=replace)
        except BucketErrorResponse as error:
            if replace or not error.is_conflict:
                raise

        if await self.client.read(key, 0, len(PROBE_CONTENT)) != PROBE_CONTENT:
            raise StoreFailed(f"the object {key} does not contain the bytes that were just written")

    async def _cached_link(self, digest: Digest) -> Link:
        return (await self._look_up(digest)).lookup.result()

    async def _look_up(self, digest: Digest) -> _CachedLink:
        """Return a lookup that has found the blob. Callers share it for LINK_CACHE_SECONDS from its start."""
        cached = self._link_cache.get(digest)
        if cached:
            if not cached.lookup.done():
                with suppress(BlobNotFound):  # The blob may have been stored since that lookup started.
                    await threads.wait_for_result(cached.lookup)
            if cached.lookup.exception() is None:
                return cached

        cached = _CachedLink(self.client.submit(self._newest_link(digest)))
        self._link_cache[digest] = cached
        await threads.wait_for_result(cached.lookup)
        return cached

    async def _newest_link(self, digest: Digest) -> Link:
        links = await links_of(self.client, digest)
        if not links:
            raise BlobNotFound(str(digest))
        return links[0]

    async def _links_of_each(self, digests: Iterable[Digest]) -> list[list[Link]]:
        slots = asyncio.Semaphore(MAX_CONCURRENT_LOOKUPS)

        async def look_up(digest: Digest) -> list[Link]:
            async with slots:
                return await links_of(self.client, digest)

        return await asyncio.gather(*map(look_up, digests))

    async def _delete(self, digest: Digest) -> None:
        await objects.unlink(self.client, await links_of(self.client, digest))

    async def _restore_links(self, links: Iterable[Link]) -> None:
        """Create deleted links again, unless the blob has a new copy or another process has erased the data object."""
        needed = [link for link in links if not await links_of(self.client, link.digest)]
        keys = [link.key for link in needed if await objects.has_data(self.client, link)]
        await objects.create_links(self.client, keys)

    async def _confirm(self, digest: Digest, size_bytes: int) -> bool:
        """Confirm a blob. Objects cannot be touched, so a blob that may soon be removed gets a new link."""
        links = await links_of(self.client, digest)
        if not links or links[0].size_bytes != size_bytes:
            return False
        newest = links[0]

        # The marker is checked first, because it is deleted after the data object.
        if await objects.is_being_deleted(self.client, newest) or not await objects.has_data(self.client, newest):
            return False
        if newest.age_seconds < self.age_margin_seconds:
            return True

        key = f"{link_key(digest, newest.name, size_bytes)}-{entropy.token_bytes(4).hex()}"
        await objects.create_links(self.client, [key])
        return True

    async def _send(self, directory: Path, size_bytes: int) -> str:
        """Finish uploading the file, and return the name of its data object."""
        multipart = self.multipart_uploads.get(directory)
        if multipart is None:
            multipart = self.new_multipart_upload(directory)
            multipart.load_progress(size_bytes)  # Reuse the progress of an earlier attempt.
        return await multipart.finish(size_bytes)


async def _within(seconds: float, requests: Coroutine[Any, Any, None]) -> None:
    """Run requests to the bucket, and raise StoreUnavailable if together they take longer than `seconds`."""
    try:
        async with timeout_in_steps(seconds):
            await requests
    except TimeoutError:
        raise StoreUnavailable(describe_timeout(seconds)) from None
