"""The source times of copied tags (see `consensus.model.tag_order`), in Unix milliseconds.

The distribution API has no times. Meridian and its layouts record them. For any other source, the time at which the
image was built takes their place.
"""

from __future__ import annotations

import hashlib
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from typing import Any, NamedTuple
from urllib.parse import urlencode

import msgspec

from consensus.errors import DECODE_ERRORS, InvalidName
from consensus.model.names import Digest, RepositoryName, Tag
from consensus.model.tag_order import UNDATED, TagAge, rank_tags
from consensus.system import clock
from node.access import UPSTREAM_ACTOR
from node.features.external.client.listing import MAX_LIST_ITEMS, MAX_PAGE_BYTES, PAGE_SIZE
from node.features.external.client.session import RegistrySession, RemoteError
from node.registry.headers import UNKNOWN, parse_time
from node.telemetry.logs import timestamp

MAX_CONFIG_BYTES = 8 * 1024 * 1024

_API_SCOPE = "registry:api:*"
_CREATED = "org.opencontainers.image.created"


class RecordedTag(NamedTuple):
    """The record that Meridian or a layout has of a tag. `actor` is the principal that set it, if that is known."""

    age: TagAge
    actor: str = ""

    @property
    def is_cached(self) -> bool:
        """Whether the tag has only the time at which a pull-through cache stored it."""
        return self.actor == UPSTREAM_ACTOR and self.age.source_ms is None


class _ListedTag(msgspec.Struct):
    name: str
    digest: str
    updated: str
    updated_by: str
    set_index: int
    imported: bool
    undated: bool


class _TagPage(msgspec.Struct):
    items: list[_ListedTag]
    next: str | None


def format_time(time_ms: int) -> str:
    """Return a source time as the value of a header or an annotation."""
    return UNKNOWN if time_ms == UNDATED else timestamp(time_ms)


def annotated_time(manifest: bytes) -> int:
    """Return the build time in a manifest's annotations, or UNDATED."""
    return parse_time(_field(manifest, "annotations", _CREATED)) or UNDATED


def config_of(manifest: bytes) -> str:
    """Return the unvalidated digest of a manifest's configuration, or "" if it has none."""
    return str(_field(manifest, "config", "digest") or "")


async def config_time(digest: Digest, chunks: AsyncGenerator[bytes]) -> int:
    """Read an image configuration, and return its build time or UNDATED. Raises RemoteError if it is damaged."""
    content = bytearray()
    async with aclosing(chunks):
        async for chunk in chunks:
            content += chunk
            if len(content) > MAX_CONFIG_BYTES:
                return UNDATED
    if hashlib.new(digest.algorithm, content).hexdigest() != digest.hex:
        raise RemoteError(f"has wrong content for the blob {digest}")
    return parse_time(_field(bytes(content), "created")) or UNDATED


def source_times(tags: Sequence[TagAge]) -> dict[tuple[str, bytes], int]:
    """Return the times that give copies of these tags the same order, by name and packed digest."""
    now_ms = clock.wall_ms()
    times = {(tag.name, tag.digest): tag.source_ms or UNDATED for tag in tags}
    pushed = [tag for tag in tags if tag.source_ms is None and not clock.is_future(tag.time_ms, now_ms)]
    ranks = rank_tags(pushed, {})

    distinct_ms = {}
    previous_ms = 0
    for rank in sorted(set(ranks.values())):
        previous_ms = max(rank.time_ms, previous_ms + 1)
        distinct_ms[rank] = previous_ms
    return times | {(tag.name, tag.digest): distinct_ms[ranks[tag.name]] for tag in pushed}


async def read_recorded_tags(session: RegistrySession, repository: RepositoryName) -> list[RecordedTag]:
    """Read a repository's tags from Meridian's management API. There are none if that API is closed to this client.

    Raises:
        RemoteError: the list is invalid or incomplete.
    """
    tags: list[RecordedTag] = []
    after = ""
    for _ in range(MAX_LIST_ITEMS // PAGE_SIZE):
        query = urlencode({"limit": PAGE_SIZE, "after": after})
        path = f"/api/v1/repositories/{repository}/tags?{query}"
        try:
            async with session.request("GET", path, _API_SCOPE) as response:
                await session.require(response, 200)
                body = await session.read(response, MAX_PAGE_BYTES)
        except RemoteError as error:
            if error.status in (401, 403, 404) and not after:
                return []
            raise

        try:
            page = msgspec.json.decode(body, type=_TagPage)
            tags += map(_recorded_tag, page.items)
        except (InvalidName, *DECODE_ERRORS):
            raise RemoteError("sent an invalid list of the times of its tags") from None
        if page.next is None:
            return tags
        if page.next <= after or len(tags) > MAX_LIST_ITEMS:
            break
        after = page.next
    raise RemoteError("sent an endless list of the times of its tags")


def _recorded_tag(tag: _ListedTag) -> RecordedTag:
    time_ms = UNDATED if tag.undated else parse_time(tag.updated) or UNDATED
    source_ms = time_ms if tag.imported else None
    age = TagAge(Tag.parse(tag.name).value, Digest.parse(tag.digest).packed, tag.set_index, time_ms, source_ms)
    return RecordedTag(age, tag.updated_by)


def _field(document: bytes, *path: str) -> Any:
    """Return a nested field of a JSON document, or None if the document has no such field or is not JSON."""
    try:
        value = msgspec.json.decode(document)
        for name in path:
            value = value[name]
    except (LookupError, TypeError, *DECODE_ERRORS):
        return None
    return value
