"""Complete lists of another registry's tags, repositories and referrers (OCI distribution 1.1, "Content Discovery").

Registries send wrong links, and cut lists short without a link. Whenever no link leads further, the reader therefore
asks for the rest with the parameter `last`. A list that shows any sign of being cut short is an error.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import TYPE_CHECKING, Literal, NamedTuple
from urllib.parse import urlencode

import msgspec
from msgspec import UNSET, UnsetType

from consensus.errors import DECODE_ERRORS
from node.features.external.client.session import RegistrySession, RemoteError, ResponseTooLarge, parse_url
from node.registry.headers import INCOMPLETE_HEADER

if TYPE_CHECKING:
    import aiohttp

MAX_PAGE_BYTES = 16 * 1024 * 1024
MAX_LIST_BYTES = 256 * 1024 * 1024
MAX_LIST_ITEMS = 1_000_000
MAX_LIST_PAGES = 20_000
PAGE_SIZE = 1000  # Amazon ECR and distribution refuse larger pages.

_UNSUPPORTED_PARAMETER = (400, 401, 403, 405, 422, 501)
_LIST_PATH = re.compile("/tags/list|/_catalog|/referrers/")

ListField = Literal["tags", "repositories", "manifests"]


class IncompleteList(RemoteError):
    """A list has begun, but may not have ended."""


class _Referrer(msgspec.Struct):
    digest: str


class _Body(msgspec.Struct):
    tags: list[str] | UnsetType | None = UNSET
    repositories: list[str] | UnsetType | None = UNSET
    manifests: list[_Referrer] | UnsetType | None = UNSET


class _Page(NamedTuple):
    names: list[str]
    has_more: bool  # Whether the registry has announced another page.
    link: str | None  # The target of that page, unless its link is unusable.
    is_docker_api: bool  # Whether the response has the version header of distribution.


class ListReader:
    """One pass through the list at `path`, whose pages have their items in `field`.

    With `is_trusted`, a list is accepted even if its length suggests that the registry has cut it short.
    Otherwise, `on_unconfirmed` receives the path and length of a list that looks complete, but whose end the registry
    cannot confirm.
    """

    def __init__(
        self,
        session: RegistrySession,
        path: str,
        scope: str,
        field: ListField,
        *,
        max_items: int = MAX_LIST_ITEMS,
        is_trusted: bool = False,
        on_unconfirmed: Callable[[str, int], None] | None = None,
    ) -> None:
        self._session = session
        self._path = path
        self._scope = scope
        self._field = field
        self._max_items = max_items
        self._is_trusted = is_trusted
        self._on_unconfirmed = on_unconfirmed
        self._names: dict[str, None] = {}
        self._followed: set[str] = set()
        self._longest_page = 0
        self._received_bytes = 0

    async def read(self) -> list[str]:
        """Return all names or digests, without duplicates and in the registry's order.

        Raises:
            RemoteError: the list may be incomplete. Only the first request can cause a status such as 404, so a caller
                cannot mistake a missing page for a missing list.
        """
        try:
            page = await self._get(self._path)
        except ResponseTooLarge:
            page = await self._get(f"{self._path}?n={PAGE_SIZE}")

        try:
            await self._read_from(page)
        except RemoteError as error:
            reason = f"sent a list that may be incomplete: after {len(self._names)} items, it {error}"
            status = error.status if error.is_transient else 0
            raise IncompleteList(reason, status, error.retry_seconds, is_transient=error.is_transient) from None
        return [*self._names]

    async def _read_from(self, page: _Page) -> None:
        for _ in range(MAX_LIST_PAGES):
            self._names.update(dict.fromkeys(page.names))
            self._longest_page = max(self._longest_page, len(page.names))
            if len(self._names) > self._max_items or self._received_bytes > MAX_LIST_BYTES:
                break
            following = await self._next_page(page)
            if following is None:
                return
            page = following
        raise RemoteError(f"exceeded {self._max_items} items, {MAX_LIST_PAGES} pages or {MAX_LIST_BYTES} bytes")

    async def _next_page(self, page: _Page) -> _Page | None:
        """Return the page that follows, or None at the end of the list."""
        link_error = None
        if page.has_more:
            try:
                return await self._follow(page.link)
            except RemoteError as error:
                if error.asks_for_pause:
                    raise
                link_error = error

        can_use_last = bool(self._names) and self._field != "manifests"
        if can_use_last:
            # The request overlaps the known names by one, so that the response shows whether `last` is understood.
            names = reversed(self._names)
            can_overlap = self._longest_page > 1 and len(self._names) > 1
            overlap = [next(names)] if can_overlap else []
            rest = await self._query(n=min(self._longest_page, PAGE_SIZE), last=next(names))
            if rest and self._has_new_names(rest):
                return rest
            if rest and rest.names == overlap:
                return None

        if link_error:
            raise link_error
        # Referrers have no standard parameters, so only a caller that reports doubts to an operator tries any.
        if can_use_last or (self._on_unconfirmed and len(self._names) > 1):
            return await self._ask_for_longer_page()
        return None

    async def _follow(self, link: str | None) -> _Page:
        if link is None:
            raise RemoteError("sent a link that does not lead to the same list")
        if link not in self._followed:
            self._followed.add(link)
            page = await self._get(link)
            if not page.names or self._has_new_names(page):  # A registry that filters its list can send empty pages.
                return page
        raise RemoteError("sent a link to a page that it had already sent")

    async def _ask_for_longer_page(self) -> _Page | None:
        """Return more names from a registry that ignores `last`, or None if nothing suggests that it has more."""
        count = len(self._names)
        longer = await self._query(n=max(2 * count, PAGE_SIZE))
        if longer and self._has_new_names(longer):
            return longer
        if not self._is_trusted and (self._on_unconfirmed or _looks_like_limit(count)):
            await self._confirm_end(count)
        return None

    async def _confirm_end(self, count: int) -> None:
        """Ask for one item, to learn whether this registry can leave items out without sending a link."""
        shortest = await self._query(n=1)
        if shortest and shortest.has_more:
            return
        cuts_without_link = shortest is not None and len(shortest.names) < count
        is_like_distribution = shortest is not None and shortest.is_docker_api and not cuts_without_link
        if self._field == "manifests":  # The specification has no parameters for referrers, and requires a link.
            is_complete = not cuts_without_link
        else:  # Distribution 2 ignores both parameters, and always sends all tags. Others send its header too.
            is_complete = is_like_distribution and self._field == "tags"
        if is_complete and not _looks_like_limit(count):
            return

        is_common_limit = count % 50 == 0 or count.bit_count() == 1
        if _looks_like_limit(count) and not is_like_distribution and (cuts_without_link or is_common_limit):
            raise RemoteError(
                "offered no way to ask for more, and that number looks like a limit. If the list is complete, "
                "import it with --trust-lists"
            )
        if self._on_unconfirmed:
            self._on_unconfirmed(self._path, count)

    def _has_new_names(self, page: _Page) -> bool:
        return any(name not in self._names for name in page.names)

    async def _query(self, **parameters: str | int) -> _Page | None:
        """Return a page, or None if the registry does not support the parameters."""
        try:
            return await self._get(f"{self._path}?{urlencode(parameters)}")
        except RemoteError as error:
            refuses_extension = self._field == "manifests" and error.status == 404
            if error.status in _UNSUPPORTED_PARAMETER or refuses_extension:
                return None
            raise

    async def _get(self, target: str) -> _Page:
        async with self._session.request("GET", target, self._scope) as response:
            await self._session.require(response, 200)
            if INCOMPLETE_HEADER in response.headers or "Meridian-Stale" in response.headers:
                raise RemoteError("cannot confirm that its list is complete and current", is_transient=True)
            body = await self._session.read(response, MAX_PAGE_BYTES)
        self._received_bytes += len(body)

        try:
            entries = getattr(msgspec.json.decode(body, type=_Body), self._field)
        except DECODE_ERRORS:
            raise RemoteError("sent a list that is not valid JSON") from None
        if entries is UNSET:
            raise RemoteError(f"sent a list without the field {self._field}")
        names = [entry.digest if isinstance(entry, _Referrer) else entry for entry in entries or ()]

        links = ",".join(response.headers.getall("Link", ()))
        is_docker_api = "Docker-Distribution-Api-Version" in response.headers
        return _Page(names, _has_next_relation(links), self._next_target(response, links), is_docker_api)

    def _next_target(self, response: aiohttp.ClientResponse, links: str) -> str | None:
        """Return the target of the link to the next page (RFC 8288), unless it leads to another list."""
        link = next_link_in(links)
        if link is None:
            return None
        try:
            url = response.url.join(parse_url(link))
            if url.path in (self._path, response.url.path):  # Behind a proxy, a registry may not know its own host.
                return f"{self._path}?{url.raw_query_string}"
            return None if _LIST_PATH.search(url.path) else str(url)
        except ValueError:
            return None


def next_link_in(header: str) -> str | None:
    """Return the URL of the next page in a Link header, if any. The parser of aiohttp can take quadratic time."""
    for link in re.finditer("<([^<>]*+)>([^<]*+)", header):
        if _has_next_relation(link[2]):
            return link[1]
    return None


def _has_next_relation(text: str) -> bool:
    relations = re.findall(r"rel\s*+=([^;,]*+)", text.lower())
    return any(re.search(r"\bnext\b", relation) for relation in relations)


def _looks_like_limit(count: int) -> bool:
    """Return whether the length of a list is a round decimal or binary number, as the limits of registries are."""
    is_power_of_two = count >= 64 and count.bit_count() == 1
    return count % 10 == 0 or count % 25 == 0 or is_power_of_two
