"""The rule by which the requests of one client add up to pulls.

A runtime resolves an image with a HEAD request. If it lacks the content, a GET of the same manifest follows, and for an
index a GET of one platform's manifest. All of them together are one pull.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

PULL_MS = 60_000  # The longest time between two requests of one pull.


class ConsumerKey(NamedTuple):
    """A client and the manifest that it requests. `client` is the User-Agent."""

    repository: str
    digest: str
    principal: str
    address: str
    client: str


class PullTotals(NamedTuple):
    """The pulls of a manifest by one client.

    Attributes:
        direct_pulls: The pulls that were not a part of the pull of an index.
        open_heads: The HEAD requests that a GET may still follow.
    """

    pulls: int
    direct_pulls: int
    open_heads: int


@dataclass(slots=True)
class Requests:
    """The requests of one client for one manifest in a short time. A GET that follows a HEAD is not counted."""

    last_ms: int = 0
    heads: int = 0
    open_heads: int = 0
    gets_by_tag: int = 0
    gets_by_digest: int = 0

    @property
    def has_pulls(self) -> bool:
        """Whether any request has been counted."""
        return bool(self.heads or self.gets_by_tag or self.gets_by_digest)

    def add(self, *, is_head: bool, has_tag: bool) -> None:
        """Count a request."""
        if is_head:
            self.heads += 1
            self.open_heads += 1
        elif self.open_heads:
            self.open_heads -= 1
        elif has_tag:
            self.gets_by_tag += 1
        else:
            self.gets_by_digest += 1

    def merge(self, later: Requests) -> None:
        """Count the requests that have followed these."""
        answered_heads = min(self.open_heads, later.gets_by_digest)
        self.last_ms = max(self.last_ms, later.last_ms)
        self.heads += later.heads
        self.open_heads += later.open_heads - answered_heads
        self.gets_by_tag += later.gets_by_tag
        self.gets_by_digest += later.gets_by_digest - answered_heads

    def totals(self, earlier_heads: int, *, follows_index: bool) -> PullTotals:
        """Return the pulls that these requests add.

        `earlier_heads` are the client's recent HEAD requests that no GET has followed yet. `follows_index` means that
        the client has just pulled an index that contains the manifest.
        """
        gets = self.gets_by_digest + self.gets_by_tag
        answered_heads = min(earlier_heads, gets)
        pulls = self.heads + gets - answered_heads
        platform_pulls = max(self.gets_by_digest - answered_heads, 0) if follows_index else 0
        return PullTotals(pulls, pulls - platform_pulls, self.open_heads + earlier_heads - answered_heads)
