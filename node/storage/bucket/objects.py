"""Data objects that have no link. Every function runs in the connection's thread, and raises StoreFailed.

A missing link does not show that a blob was deleted, because the link may have been lost. A node that deletes a link
therefore first creates the deletion marker `deleted/<uuid>`, which contains the digest. An object with neither a link
nor a marker is unknown, and is kept.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import AsyncIterator, Collection, Iterable, Mapping
from typing import NamedTuple

from consensus.model.names import Digest
from node.storage.bucket.client import BucketClient, BucketErrorResponse
from node.storage.bucket.key_set import KeySet
from node.storage.bucket.links import UUID, Link, all_links, data_key
from node.storage.bucket.listing import BucketListing

MAX_CONCURRENT_WRITES = 16
DELETION_SECONDS = 60.0  # How long after a deletion marker was written a push does not rely on its data object.
READ_BYTES = 8 * 1024 * 1024


class ListedObject(NamedTuple):
    """A data object or its deletion marker. `name` is the UUID, and `age_seconds` uses the service's clock."""

    name: str
    size_bytes: int
    age_seconds: float


def marker_key(name: str) -> str:
    """Return the key of the deletion marker of the data object `name`, without the configured prefix."""
    return f"deleted/{name}"


async def list_objects(client: BucketClient, prefix: str) -> AsyncIterator[ListedObject]:
    """Yield the objects whose key is `prefix` followed by a UUID."""
    async for listed in client.objects(prefix):
        name = listed.key.removeprefix(prefix)
        if UUID.fullmatch(name):
            yield ListedObject(name, listed.size_bytes, listed.age_seconds)


async def create_links(client: BucketClient, keys: Iterable[str]) -> None:
    """Create links. The keys do not include the configured prefix."""
    await _put_all(client, dict.fromkeys(keys, b""))


async def mark_deleted(client: BucketClient, digests: Mapping[str, Digest]) -> None:
    """Create the deletion markers of data objects, given their digests by name."""
    await _put_all(client, {marker_key(name): str(digest).encode() for name, digest in digests.items()})


async def _put_all(client: BucketClient, contents: Mapping[str, bytes]) -> None:
    slots = asyncio.Semaphore(MAX_CONCURRENT_WRITES)

    async def put(key: str) -> None:
        async with slots:
            await client.put(key, contents[key])

    await asyncio.gather(*map(put, contents))


async def unlink(client: BucketClient, links: Collection[Link]) -> None:
    """Mark the data objects of these links for deletion, and delete the links."""
    await mark_deleted(client, {link.name: link.digest for link in links})
    await client.delete([link.key for link in links])


async def delete_data(client: BucketClient, names: Collection[str]) -> None:
    """Delete data objects, and then their markers. Leftover parts come first, because only the object leads to them."""
    keys = set(map(data_key, names))
    if keys and client.parts_prefix:
        async for upload in client.unfinished_uploads(data_key("")):
            if upload.key in keys:
                await client.abort_multipart(upload.key, upload.upload_id)

    await client.delete(map(data_key, names))
    await client.delete(map(marker_key, names))


async def is_being_deleted(client: BucketClient, link: Link) -> bool:
    """Return whether the data object of a link has a recent deletion marker."""
    try:
        marker = await client.head(marker_key(link.name))
    except BucketErrorResponse as error:
        if error.status != 404:
            raise
        return False
    return marker.age_seconds < DELETION_SECONDS


async def has_data(client: BucketClient, link: Link) -> bool:
    """Return whether the data object of a link exists, and has the size that the link states."""
    try:
        stored = await client.head(data_key(link.name))
    except BucketErrorResponse as error:
        if error.status != 404:
            raise
        return False
    return stored.size_bytes == link.size_bytes


async def unknown_objects(
    client: BucketClient, listing: BucketListing, min_age_seconds: float, limit: int
) -> dict[str, int]:
    """Return the sizes in bytes of up to `limit` old data objects that have no marker and no listed link, by name."""
    started_at = await asyncio.to_thread(lambda: listing.service_time)
    known = await asyncio.to_thread(listing.linked_names)
    async for marker in list_objects(client, marker_key("")):
        known.add(marker.name)
    known.freeze()

    sizes: dict[str, int] = {}
    async for listed in client.objects(data_key("")):
        name = listed.key.removeprefix(data_key(""))
        # The age counts from before the listing of the links, which lacks those that were created meanwhile.
        is_old = started_at - listed.written_at >= min_age_seconds
        if is_old and UUID.fullmatch(name) and name not in known and len(sizes) < limit:
            sizes[name] = listed.size_bytes
    return sizes


async def unlinked_copies(client: BucketClient, sizes: Mapping[Digest, int]) -> dict[str, Digest]:
    """Return the data objects without a link whose content is one of these blobs, by name.

    Concurrent pushes, interrupted pushes and earlier deletions leave such copies. This lists the bucket, and reads
    the unlinked objects that have the size of one of the blobs.
    """
    wanted_sizes = {*sizes.values()}
    candidates = [listed async for listed in list_objects(client, data_key("")) if listed.size_bytes in wanted_sizes]
    if not candidates:
        return {}
    linked = await _linked_names(client)
    linked.freeze()

    copies = {}
    for candidate in candidates:
        if candidate.name in linked:
            continue
        for algorithm in {digest.algorithm for digest in sizes}:
            digest = await _hash(client, candidate, algorithm)
            if digest is not None and digest in sizes:
                copies[candidate.name] = digest
    return copies


async def _linked_names(client: BucketClient) -> KeySet:
    names = KeySet()
    async for links in all_links(client):
        for link in links:
            names.add(link.name)
    return names


async def _hash(client: BucketClient, listed: ListedObject, algorithm: str) -> Digest | None:
    """Return the digest of a data object, or None if it has been deleted."""
    hasher = hashlib.new(algorithm)
    key = data_key(listed.name)
    try:
        for start in range(0, listed.size_bytes, READ_BYTES):
            chunk = await client.read(key, start, min(start + READ_BYTES, listed.size_bytes))
            await asyncio.to_thread(hasher.update, chunk)
    except BucketErrorResponse as error:
        if error.status != 404:
            raise
        return None
    return Digest.parse(f"{algorithm}:{hasher.hexdigest()}")
