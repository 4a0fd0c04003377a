"""The referrers API (end-12), which lists a manifest's signatures, SBOMs and other artifacts as an image index."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import islice

import msgpack
import msgspec

from consensus.model.names import Digest, RepositoryName
from consensus.state.read.view import MAX_REFERRERS_BYTES, Referrer
from node.api.oci.context import Context
from node.api.oci.pagination import PIECE_BYTES, next_link, parse_page
from node.api.oci.upstreams import upstreams_for
from node.http.request import Request
from node.http.response import Header, Response

INDEX = "application/vnd.oci.image.index.v1+json"
MAX_PAGE_BYTES = 4 * 1024 * 1024  # The response is itself a manifest, and clients reject larger ones.
_INDEX_PREFIX = b'{"schemaVersion":2,"mediaType":"%s","manifests":[' % INDEX.encode()
_SHORT_ANNOTATIONS_BYTES = MAX_REFERRERS_BYTES // 8  # Encoding this much takes at most a few milliseconds.
_ANNOTATIONS_PER_STEP = 5000

_Listing = Callable[[Digest | None, int], Awaitable[list[Referrer]]]


async def get_referrers(context: Context, request: Request, repository: RepositoryName, text: str) -> Response:
    """List referrers (end-12a, end-12b). The status is 200 even without any, or for an unknown repository.

    Without `n`, a response ends only at MAX_PAGE_BYTES.
    """
    subject = Digest.parse(text)
    artifact_type = request.parameter("artifactType") or None
    requested = parse_page(request)
    batch_size = context.limits.page_size
    await upstreams_for(context, request).attachments(repository, subject)

    listing = partial(context.registry.referrers, repository, subject, artifact_type)
    after = Digest.parse(requested.after) if requested.after else None
    page = _Page(listing, after, requested.limit)
    if context.long_lists.has_long_pages:  # In a flood of such requests, even their first batches are expensive.
        await context.long_lists.wait_for_turn(request.sender)
    is_short = await page.fill_if_short(batch_size)
    if not is_short:
        async with context.long_lists.builds.turn(request.sender):
            context.long_lists.check_memory(request.sender)
            await page.fill(batch_size)

    headers: list[Header] = [(b"content-type", INDEX.encode())]
    parameters = {"artifactType": artifact_type} if artifact_type else {}
    if artifact_type:
        headers.append((b"oci-filters-applied", b"artifactType"))
    if page.has_more and requested.limit:
        path = f"/v2/{repository}/referrers/{subject}"
        headers.append(next_link(path, requested.limit, str(page.last), **parameters))

    body = b"".join((_INDEX_PREFIX, b",".join(page.descriptors), b"]}"))
    if is_short:
        return Response(200, headers, body)
    context.long_lists.add_unsent(request.sender, len(body))
    release = partial(context.long_lists.add_unsent, request.sender, -len(body))
    return Response(200, headers, length=len(body), stream=partial(_send_in_pieces, body), close=release)


class _Page:
    """The encoded descriptors of up to `limit` referrers that follow `after`. `last` is the digest of the last one."""

    def __init__(self, listing: _Listing, after: Digest | None, limit: int) -> None:
        self.descriptors: list[bytes] = []
        self.last = after
        self.has_more = False
        self._listing = listing
        self._limit = limit
        self._size_bytes = len(_INDEX_PREFIX) + 2

    async def fill_if_short(self, batch_size: int) -> bool:
        """Fill the page and return True if it is one small batch, which is also one snapshot."""
        batch = await self._listing(self.last, min(self._limit, batch_size) + 1)
        is_small = sum(len(referrer.packed_annotations) for referrer in batch) <= _SHORT_ANNOTATIONS_BYTES
        if not is_small or min(len(batch), self._limit) > batch_size:
            return False
        await self._add(batch)
        return True

    async def fill(self, batch_size: int) -> None:
        """Fill the page from as many batches as it takes."""
        while not self.has_more and (batch := await self._listing(self.last, batch_size)):
            await self._add(batch)
            await asyncio.sleep(0)

    async def _add(self, referrers: list[Referrer]) -> None:
        for referrer in referrers:
            encoded = await _encode_descriptor(referrer)
            self._size_bytes += len(encoded) + 1
            is_too_large = bool(self.descriptors) and self._size_bytes > MAX_PAGE_BYTES
            if len(self.descriptors) == self._limit or is_too_large:
                self.has_more = True
                return
            self.descriptors.append(encoded)
            self.last = referrer.digest


async def _encode_descriptor(referrer: Referrer) -> bytes:
    descriptor: dict[str, object] = {
        "mediaType": referrer.media_type,
        "digest": str(referrer.digest),
        "size": referrer.size_bytes,
    }
    if referrer.artifact_type:
        descriptor["artifactType"] = referrer.artifact_type
    if len(referrer.packed_annotations) > _SHORT_ANNOTATIONS_BYTES:
        descriptor["annotations"] = msgspec.Raw(await _encode_in_steps(referrer.packed_annotations))
    elif annotations := referrer.annotations:
        descriptor["annotations"] = annotations
    return msgspec.json.encode(descriptor)


async def _encode_in_steps(packed_annotations: bytes) -> bytes:
    """Convert annotations to JSON. Decoding the largest ones at once would take 70 MB and block the event loop."""
    pairs = msgpack.Unpacker(use_list=False)
    pieces = []
    pairs.feed(packed_annotations)
    pairs.read_array_header()
    while piece := msgspec.json.encode(dict(islice(pairs, _ANNOTATIONS_PER_STEP)))[1:-1]:
        pieces.append(piece)
        await asyncio.sleep(0)
    return b"{%b}" % b",".join(pieces)


async def _send_in_pieces(body: bytes, request: Request) -> None:
    """Send the body as fast as the client reads it, so that it counts as unsent while it is in memory."""
    for start in range(0, len(body), PIECE_BYTES):
        await request.send_body(body[start : start + PIECE_BYTES], more=start + PIECE_BYTES < len(body))
