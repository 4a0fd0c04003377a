"""The layout of blobs in a bucket: data objects with random names, and links from digests to them.

The upload to the bucket starts before the digest is known, and objects cannot be renamed. The content is therefore
stored as `bytes/<uuid>`, and it becomes a blob through an empty link object, `blobs/<algorithm>/<hex>/<uuid>-<size>`.
Looking up a blob means listing its links.

A blob may have several links, of which the newest counts. Concurrent pushes each create one. A push that relies on a
blob whose link is old also creates a new link to the same data object, with `-<random>` appended to the key.
"""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from consensus.errors import InvalidName
from consensus.model.names import Digest
from node.storage.s3.client import S3Connection, response_time
from replication.stores import StoreFailed

PAGE_SIZE = 1000  # The most objects that S3 lists or deletes in one request.

UUID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.ASCII)
_LINK_KEY = re.compile(r"blobs/([a-z0-9]+)/([0-9a-f]+)/([0-9a-f-]{36})-([0-9]{1,18})(-[0-9a-f]{8})?", re.ASCII)


@dataclass(frozen=True, slots=True)
class Link:
    """A link from the blob `digest` to the data object `bytes/<name>`.

    `key` is the link's own key, without the configured prefix. `created_at` (Unix time, in seconds) and `age_seconds`
    use the service's clock.
    """

    digest: Digest
    name: str
    size_bytes: int
    key: str
    created_at: float
    age_seconds: float


def link_key(digest: Digest, name: str, size_bytes: int) -> str:
    """Return the key of the link to the data object `name`, without the configured prefix."""
    return f"blobs/{digest.algorithm}/{digest.hex}/{name}-{size_bytes}"


def data_key(name: str) -> str:
    """Return the key of the data object `name`, without the configured prefix."""
    return f"bytes/{name}"


def newest_first(link: Link) -> tuple[float, str]:
    """Return the sort key that orders the links of one blob from newest to oldest."""
    return -link.created_at, link.key


async def links_of(s3: S3Connection, digest: Digest) -> list[Link]:
    """Return the links of a blob, newest first. The list is empty if the blob does not exist.

    Raises:
        StoreFailed: a request to the service failed.
    """
    prefix = f"{s3.settings.prefix}blobs/{digest.algorithm}/{digest.hex}/"
    response = await s3.call("list_objects_v2", Prefix=prefix, MaxKeys=PAGE_SIZE)
    return sorted(_parse_links(s3, response), key=newest_first)


async def all_links(s3: S3Connection) -> AsyncIterator[list[Link]]:
    """Yield all links, one page at a time. The links of one blob are consecutive.

    Raises:
        StoreFailed: a request to the service failed.
    """
    async for response in list_pages(s3, "blobs/"):
        yield _parse_links(s3, response)


async def list_pages(s3: S3Connection, prefix: str) -> AsyncIterator[dict[str, Any]]:
    """Yield each page of the listing of the keys that start with `prefix`.

    Raises:
        StoreFailed: a request to the service failed.
    """
    parameters: dict[str, Any] = {"Prefix": s3.settings.prefix + prefix, "MaxKeys": PAGE_SIZE}
    more = True
    while more:
        response = await s3.call("list_objects_v2", **parameters)
        yield response
        more = bool(response.get("IsTruncated"))
        parameters["ContinuationToken"] = response.get("NextContinuationToken")


async def delete_objects(s3: S3Connection, keys: Iterable[str]) -> None:
    """Delete objects. The keys do not include the configured prefix.

    Raises:
        StoreFailed: an object could not be deleted.
    """
    objects = [{"Key": s3.settings.prefix + key} for key in keys]
    for start in range(0, len(objects), PAGE_SIZE):
        batch = {"Objects": objects[start : start + PAGE_SIZE], "Quiet": True}
        response = await s3.call("delete_objects", Delete=batch)
        if errors := response.get("Errors"):
            error = errors[0]
            raise StoreFailed(f"removing {error.get('Key')}: {error.get('Code')}: {error.get('Message')}")


def _parse_links(s3: S3Connection, response: dict[str, Any]) -> list[Link]:
    """Parse the links in a page of a listing, skipping objects that are not links."""
    now = response_time(response)
    links = []
    for entry in response.get("Contents", ()):
        key = entry["Key"].removeprefix(s3.settings.prefix)
        created_at = entry["LastModified"].timestamp()
        match = _LINK_KEY.fullmatch(key)
        if match is None:
            continue

        algorithm, hex_digits, name, size_bytes, _ = match.groups()
        with suppress(InvalidName):
            digest = Digest.parse(f"{algorithm}:{hex_digits}")
            links.append(Link(digest, name, int(size_bytes), key, created_at, now - created_at))
    return links
