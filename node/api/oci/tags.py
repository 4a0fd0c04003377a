"""Handlers that list a repository's tags (end-8) and the catalog of repositories.

A response has as many names as the client requests with `n`, and all of them without `n`. A list that is longer than
`limits.page_size` is read in batches and streamed. It is then not one snapshot, but it includes every name that exists
for the whole duration of the request. A streamed page also includes names that are added to its range while it is sent,
so it can exceed `n`. Its Link header has already been sent by then, so no other page would have those names.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

import msgspec

from consensus.model.names import RepositoryName
from node.access import Action
from node.api.oci.consistency import forbid_later_stale_reads
from node.api.oci.context import Context
from node.api.oci.pagination import PIECE_BYTES, PageRequest, next_link, parse_page
from node.api.oci.upstreams import upstreams_for
from node.errors import RepositoryUnknown, UpstreamUnavailable
from node.http.request import Request
from node.http.response import JSON, Response, json_response
from node.metadata.lease_reads import is_stale_request
from node.registry.headers import INCOMPLETE_HEADER
from node.runtime.time_slices import in_slices

Listing = Callable[[str | None, int], Awaitable[list[str]]]  # Returns up to a number of the names that follow a name.


async def get_tags(context: Context, request: Request, repository: RepositoryName, _: str) -> Response:
    """List tags in ASCII order (end-8), including those of the repository's upstream.

    If the upstream is unavailable, the response has the stored tags, and is marked as incomplete.
    """
    upstreams = upstreams_for(context, request)
    response: Response | None = None
    is_incomplete = False

    async def merged(after: str | None, limit: int) -> list[str]:
        nonlocal is_incomplete
        try:
            stored = await context.registry.tags(repository, after, limit)
        except RepositoryUnknown:
            return await upstreams.tags(repository, after, limit, is_optional=False)
        try:
            remote = [] if is_incomplete else await upstreams.tags(repository, after, limit, is_optional=True)
        except UpstreamUnavailable:
            if response:  # The headers of a long list have been sent, so the response can only be broken off.
                raise
            is_incomplete = True
            return stored
        return sorted({*stored, *remote})[:limit]

    listing = merged if upstreams.is_cached(repository) else partial(context.registry.tags, repository)
    path = f"/v2/{repository}/tags/list"
    response = await _list(context, request, listing, path=path, key="tags", name=repository.value)
    if is_incomplete:
        warning = (b"warning", b'299 - "the upstream did not list its tags, so only the stored tags are listed"')
        response.headers = (*response.headers, warning, (INCOMPLETE_HEADER.lower().encode(), b"upstream"))
    return response


def try_get_tags(context: Context, repository: RepositoryName, page: PageRequest) -> Response | None:
    """Return the response of `get_tags` if it succeeds without waiting and is not streamed, or else None."""
    batch_size = context.limits.page_size
    names = context.registry.fast_pulls.tags(repository, page.after, _first_batch_size(page, batch_size))
    if names is None:
        return None
    return _short_page(names, page, batch_size, path=f"/v2/{repository}/tags/list", key="tags", name=repository.value)


async def get_catalog(context: Context, request: Request) -> Response:
    """List the repositories that have manifests and that the caller may list, in ASCII order."""

    async def visible_names(after: str | None, limit: int) -> list[str]:
        visible: list[str] = []
        batch_size = limit
        while limit:
            names = await context.registry.repositories(after, batch_size)
            visible += [
                name async for name in in_slices(names, request.share) if request.caller.allows(Action.LIST, name)
            ]
            if len(visible) >= limit or len(names) < batch_size:
                break
            after = names[-1]
            batch_size = max(limit, context.limits.page_size)
            await context.long_lists.wait_for_turn(request.sender)
        return visible[:limit]

    # Beyond the staleness bound, only a test of each name shows whether all of them are public.
    sees_all = not is_stale_request() and request.caller.allows(Action.LIST)
    listing = context.registry.repositories if sees_all else visible_names
    return await _list(context, request, listing, path="/v2/_catalog", key="repositories")


async def _list(
    context: Context, request: Request, listing: Listing, *, path: str, key: str, **fields: str
) -> Response:
    page = parse_page(request)
    batch_size = context.limits.page_size
    names = await listing(page.after, _first_batch_size(page, batch_size))
    if response := _short_page(names, page, batch_size, path=path, key=key, **fields):
        return response
    del names

    async def read_batch(after: str | None, limit: int) -> list[str]:
        await context.long_lists.wait_for_turn(request.sender)
        return await listing(after, limit)

    last = await _last_of_page(read_batch, page, batch_size) if page.is_limited else None
    headers = [next_link(path, page.limit, last)] if last else []
    opening = msgspec.json.encode({**fields, key: []}).removesuffix(b"]}")
    names_in_page = _NameEncoder(read_batch, page.after, last, batch_size)
    return Response(200, (JSON, *headers), stream=partial(_send_names, opening, names_in_page))


def _first_batch_size(page: PageRequest, batch_size: int) -> int:
    """Return the number of names to read first, which includes one extra name to find out whether more follow."""
    return min(page.limit, batch_size) + 1 if page.limit else 0


def _short_page(
    names: list[str], page: PageRequest, batch_size: int, *, path: str, key: str, **fields: str
) -> Response | None:
    """Return the response for a page that the first batch of names covers, or else None."""
    if len(names) > batch_size and page.limit > batch_size:
        return None
    headers = [next_link(path, page.limit, names[page.limit - 1])] if len(names) > page.limit else []
    return json_response({**fields, key: names[: page.limit]}, headers)


async def _last_of_page(listing: Listing, page: PageRequest, batch_size: int) -> str | None:
    """Return the last name of the page, or None if no other page follows. The Link header needs it."""
    after = page.after
    remaining = page.limit
    while names := await listing(after, min(remaining + 1, batch_size)):
        if len(names) > remaining:
            return names[remaining - 1] if remaining else after
        after = names[-1]
        remaining -= len(names)
        del names  # Many requests may be waiting for their next batch.
    return None


class _NameEncoder:
    """The names that follow `after`, up to and including `last` unless that is None, as the items of a JSON array.

    Only the position is kept between pieces, so a client that stops reading holds little memory.
    """

    def __init__(self, listing: Listing, after: str | None, last: str | None, batch_size: int) -> None:
        self._listing = listing
        self._after = after
        self._last = last
        self._batch_size = self._limit = batch_size
        self._separator = b""

    async def next_piece(self) -> bytes:
        """Return about PIECE_BYTES of names or less. The result is empty at the end."""
        names = await self._listing(self._after, self._limit)
        if self._last:
            names = [name for name in names if name <= self._last]
        if not names:
            return b""

        longest_item_bytes = max(map(len, names)) + len('"",')
        self._limit = min(self._batch_size, PIECE_BYTES // longest_item_bytes)
        del names[self._limit :]
        piece = self._separator + msgspec.json.encode(names)[1:-1]
        self._after = names[-1]
        self._separator = b","
        return piece


async def _send_names(opening: bytes, names: _NameEncoder, request: Request) -> None:
    forbid_later_stale_reads()
    await request.send_body(opening, more=True)
    while piece := await names.next_piece():
        await request.send_body(piece, more=True)
    await request.send_body(b"]}", more=False)
