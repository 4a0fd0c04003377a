"""Reading the members' copies of the hash chain, and comparing them with each other."""

from __future__ import annotations

import time
from array import array
from collections import defaultdict
from collections.abc import Iterator, Mapping
from itertools import combinations

from consensus.system import clock
from node.client.api import ApiClient, ApiUnavailable
from node.features.identity.audit.chain import ChainPage, ChainQuery, list_audit_chain
from node.schemas.api import MAX_PAGE_SIZE, ErrorDetail
from node.telemetry.audit import AuditRecord

CATCH_UP_SECONDS = 5.0
POLL_SECONDS = 0.1


class MemberCopy:
    """One member's copy of the chain, read once the member has applied the log up to `index`.

    Attributes:
        first: The first page.
        hashes: The first 64 bits of each hash that has been read, from the anchor up to the first gap.

    Raises:
        ApiUnavailable: the member is unreachable, or lags behind.
    """

    def __init__(self, client: ApiClient, member: str, index: int) -> None:
        self._client = client
        deadline = clock.monotonic() + CATCH_UP_SECONDS
        query = ChainQuery(member=member, limit=MAX_PAGE_SIZE)
        while (page := client.call(list_audit_chain, query)).applied < index:
            if clock.monotonic() > deadline:
                raise ApiUnavailable(ErrorDetail(code="UNAVAILABLE", message="the member lacks the latest changes"))
            time.sleep(POLL_SECONDS)
        self.first: ChainPage = page
        self.hashes = array("Q")

    @property
    def cursors(self) -> range:
        """The cursors of `hashes`."""
        return range(self.first.anchor, self.first.anchor + len(self.hashes))

    def hash_at(self, cursor: int) -> int:
        """Return the start of an event's hash."""
        return self.hashes[cursor - self.first.anchor]

    def records(self) -> Iterator[AuditRecord]:
        """Yield the anchor and the events."""
        page = self.first
        while True:
            for record in page.items:
                if record.cursor == self.cursors.stop:
                    self.hashes.append(int(record.hash[:16] or "0", 16))
                yield record
            if page.next is None:
                return
            query = ChainQuery(member=page.member, after=page.next, limit=MAX_PAGE_SIZE)
            page = self._client.call(list_audit_chain, query)


def compare_hashes(copies: Mapping[str, MemberCopy]) -> Iterator[str]:
    """Yield a message about the first event whose hash differs between members, if there is one."""
    differing = []
    for one, other in combinations(copies.values(), 2):
        common = range(max(one.cursors.start, other.cursors.start), min(one.cursors.stop, other.cursors.stop))
        for cursor in common:
            if one.hash_at(cursor) != other.hash_at(cursor):
                differing.append(cursor)
                break
    if not differing:
        return

    first = min(differing)
    members_by_hash = defaultdict(list)
    for name, copy in copies.items():
        if first in copy.cursors:
            members_by_hash[copy.hash_at(first)].append(name)
    versions = " and another on ".join(", ".join(names) for names in members_by_hash.values())
    yield f"event {first} differs between the members: it has one hash on {versions}"


def compare_ends(client: ApiClient, name: str, copies: Mapping[str, MemberCopy]) -> Iterator[str]:
    """Yield a message for each end of the chain at which a member's copy disagrees with that of another member.

    Both ends only move forward with the log. A member that has applied at least as much of it as another has therefore
    trimmed and added at least the same events. Raises ApiUnavailable if the member does not catch up.
    """
    page = copies[name].first
    others = [copy.first for copy in copies.values()]
    trimmed = max(others, key=lambda other: other.anchor)
    longest = max(others, key=lambda other: other.latest)
    if page.anchor < trimmed.anchor or page.latest < longest.latest:
        page = MemberCopy(client, name, max(trimmed.applied, longest.applied)).first
    if page.anchor < trimmed.anchor:
        yield f"{trimmed.member} lacks the events {page.anchor + 1} to {trimmed.anchor}, which {name} has not trimmed"
    if page.latest < longest.latest:
        yield f"{name} lacks the events {page.latest + 1} to {longest.latest}, which {longest.member} has"
