"""The layout of blobs in a bucket: data objects with random names, and links from digests to them.

The upload to the bucket starts before the digest is known, and objects cannot be renamed. The content is therefore
stored as `bytes/<uuid>`, and it becomes a blob through an empty link object, `blobs/<algorithm>/<hex>/<uuid>-<size>`.
Looking up a blob means listing its links.

A blob may have several links, of which the newest counts. Concurrent pushes each create one. A push that relies on a
blob whose link is old also creates a new link to the same data object, with `-<random>` appended to the key.
"""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import dataclass

from consensus.errors import InvalidName
from consensus.model.names import Digest
from node.storage.bucket.client import BucketClient, ListingPage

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


async def links_of(client: BucketClient, digest: Digest) -> list[Link]:
    """Return the links of a blob, newest first. The list is empty if the blob does not exist.

    Raises:
        StoreFailed: a request to the service failed.
    """
    prefix = f"blobs/{digest.algorithm}/{digest.hex}/"
    links = [link async for page in client.pages(prefix) for link in _parse_links(page)]
    return sorted(links, key=newest_first)


async def all_links(client: BucketClient) -> AsyncIterator[list[Link]]:
    """Yield all links, one page at a time. The links of one blob are consecutive.

    Raises:
        StoreFailed: a request to the service failed.
    """
    async for page in client.pages("blobs/"):
        yield _parse_links(page)


def _parse_links(page: ListingPage) -> list[Link]:
    """Parse the links in a page of a listing, skipping objects that are not links."""
    links = []
    for listed in page.objects:
        match = _LINK_KEY.fullmatch(listed.key)
        if match is None:
            continue

        algorithm, hex_digits, name, size_bytes, _ = match.groups()
        with suppress(InvalidName):
            digest = Digest.parse(f"{algorithm}:{hex_digits}")
            links.append(Link(digest, name, int(size_bytes), listed.key, listed.written_at, listed.age_seconds))
    return links
