"""Pagination of listings: the `n` and `last` parameters, the Link header (RFC 8288), and limits on long pages."""

from __future__ import annotations

import asyncio
import re
from dataclasses import dataclass
from urllib.parse import quote, urlencode

from consensus.system.fair_queue import FairQueue
from node.errors import NodeBusy
from node.http.errors import ClientLimitExceeded, MalformedRequest
from node.http.request import Query, Request
from node.http.response import Header
from node.runtime.fair_share import PerClientUsage

MAX_UNSENT_BYTES = 32 * 1024 * 1024  # In the long pages of one gateway that are not streamed.
MAX_CLIENT_UNSENT_BYTES = MAX_UNSENT_BYTES // 4
PIECE_BYTES = 16 * 1024  # A long page is sent in pieces of about this size.
MAX_LAST_CHARACTERS = 512
_NUMBER = re.compile(r"[0-9]+", re.ASCII)
_MAX_DIGITS = 18  # Further digits are ignored, because the number already exceeds the length of any list.
_UNLIMITED: int = 10**_MAX_DIGITS


@dataclass(frozen=True, slots=True)
class PageRequest:
    """A request for up to `limit` entries that follow `after`."""

    limit: int
    after: str | None

    @property
    def is_limited(self) -> bool:
        """Whether the client has set the limit. Otherwise it exceeds the length of any list."""
        return self.limit < _UNLIMITED


class LongLists:
    """The limits on the time and memory that one gateway spends on long lists.

    A long page is built in memory during a turn of `builds`. The page then counts as unsent until it has been sent.
    """

    def __init__(self) -> None:
        self.builds = FairQueue(1)
        self._batches = FairQueue(1)
        self._unsent_bytes = 0
        self._usage = PerClientUsage()

    @property
    def has_long_pages(self) -> bool:
        """Whether a long page is being built in memory or is still unsent."""
        return self.builds.used > 0 or self._unsent_bytes > 0

    async def wait_for_turn(self, client: str) -> None:
        """Wait to read the next batch. Only one list proceeds at a time, so other requests wait for one batch only."""
        async with self._batches.turn(client):
            await asyncio.sleep(0)

    def check_memory(self, client: str) -> None:
        """Check that another page may be built for the client.

        Raises:
            ClientLimitExceeded: the client's unsent pages have reached their limit.
            NodeBusy: the gateway's unsent pages have reached their limit.
        """
        if self._usage.get(client) >= MAX_CLIENT_UNSENT_BYTES:
            raise ClientLimitExceeded("this client is reading too many long lists at once. Retry shortly.")
        if self._unsent_bytes >= MAX_UNSENT_BYTES:
            raise NodeBusy("the registry is sending too many long lists at once. Retry shortly.")

    def add_unsent(self, client: str, size_bytes: int) -> None:
        """Count an unsent page. A negative size releases it."""
        self._unsent_bytes += size_bytes
        self._usage.add(client, size_bytes)


def parse_page(request: Request | Query) -> PageRequest:
    """Parse `n` and `last`. An empty parameter counts as absent.

    Raises:
        MalformedRequest: a parameter is invalid.
    """
    number = request.parameter("n")
    last = request.parameter("last")
    if last is not None and len(last) > MAX_LAST_CHARACTERS:
        raise MalformedRequest(f"query parameter 'last' is too long: the limit is {MAX_LAST_CHARACTERS} characters")
    return PageRequest(_parse_number(number) if number else _UNLIMITED, last or None)


def _parse_number(text: str) -> int:
    if not _NUMBER.fullmatch(text):
        raise MalformedRequest("invalid query parameter 'n': expected a non-negative integer")
    return int(text.lstrip("0")[:_MAX_DIGITS] or "0")


def next_link(path: str, limit: int, last: str, **parameters: str) -> Header:
    """Return the Link header for the page that follows `last`."""
    count = {"n": str(limit)} if limit < _UNLIMITED else {}
    query = urlencode({**count, "last": last, **parameters}, quote_via=quote, safe=":/")
    return (b"link", f'<{path}?{query}>; rel="next"'.encode())
