"""A client that queries the members of the cluster through their peer APIs, with a timeout per request."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import msgspec

from consensus.errors import DECODE_ERRORS, StateRejected
from consensus.model.names import Digest
from consensus.system import sqlite
from consensus.system.timeouts import MAX_DELAY_SECONDS, timeout_in_steps
from node.cluster import calls
from node.cluster.calls import MemberContext, MemberReply, PeerCall
from node.cluster.members import Probes, members, read_layout
from node.cluster.this_member import ThisMember
from node.metadata.background_reads import LocalReader
from node.schemas.replication import MAX_DIGESTS, BlobPresence, DigestsRequest, FetchBlobsResponse
from replication.peers.directory import PeerError, PeerProtocolError, PeerUnreachable
from replication.peers.messages import PeerRequest, PeerRequester
from replication.placement.planner import ClusterMember, Layout

REQUEST_TIMEOUT_SECONDS = 4.0  # Many clients time out after 5 s in total.


@dataclass(frozen=True, slots=True)
class PresenceReply:
    """One member's reply to a blob presence request.

    `store_id` and `region` are empty while they are unknown. If the member did not respond, `presence` is None and
    `reason` explains why.
    """

    member: str
    region: str
    store_id: str
    presence: BlobPresence | None
    reason: str = ""


@dataclass(frozen=True, slots=True)
class UnreachableMember:
    """A member that did not respond, with the reason. `region` is empty if the state lacks the member."""

    member: str
    region: str
    reason: str


class ClusterClient:
    """A client for all members of the cluster, including this one.

    This member is called directly instead of over the network, and comes first in every result. `others` may change
    while the client is in use.
    """

    def __init__(self, this_member: ThisMember, others: Collection[str], peers: PeerRequester | None) -> None:
        self._this_member = this_member
        self._members = others
        self._peers = peers

    @property
    def this_member(self) -> ThisMember:
        """This member."""
        return self._this_member

    async def call[Q: msgspec.Struct, R: MemberReply](
        self, member: str, call: PeerCall[Any, Q, R], request: Q
    ) -> R | UnreachableMember:
        """Send a request to another member and return its reply, or the reason why there is none."""
        seconds = REQUEST_TIMEOUT_SECONDS + call.processing_seconds(request)
        assert self._peers
        try:
            async with timeout_in_steps(seconds):
                build = partial(build_request, call, request, seconds + MAX_DELAY_SECONDS)
                try:
                    response = await self._peers.request(member, build())
                except PeerUnreachable:  # Retry once, because a pooled connection may have been closed.
                    response = await self._peers.request(member, build())
            if response.status != 200:
                raise PeerProtocolError(f"{member} responded with HTTP status {response.status}")
            reply = decode_reply(member, response.body, call.reply_type)
        except TimeoutError:
            return UnreachableMember(member, self._region(member), f"no response within {seconds:.0f} s")
        except PeerError as error:
            return UnreachableMember(member, self._region(member), str(error).removeprefix(f"{member}: "))

        return reply

    async def call_others[Q: msgspec.Struct, R: MemberReply](
        self, call: PeerCall[Any, Q, R], request: Q
    ) -> list[R | UnreachableMember]:
        """Send a request to all other members concurrently, and return the results in the order of their names."""
        return await asyncio.gather(*(self.call(member, call, request) for member in self.others))

    async def call_each[Q: msgspec.Struct, R: MemberReply](
        self, members: Sequence[str], call: PeerCall[MemberContext, Q, R], request: Q
    ) -> list[R | UnreachableMember]:
        """Send a request to the given members concurrently. An error from this member's own handler is raised."""
        return await asyncio.gather(
            *(
                call.handler(self, request) if name == self._this_member.member else self.call(name, call, request)
                for name in members
            )
        )

    async def call_all[Q: msgspec.Struct, R: MemberReply](
        self, call: PeerCall[MemberContext, Q, R], request: Q
    ) -> list[R | UnreachableMember]:
        """Send a request to all members concurrently, and return this member's reply first.

        An error from this member's own handler is raised.
        """
        own, others = await asyncio.gather(call.handler(self, request), self.call_others(call, request))
        return [own, *others]

    async def probe(self) -> Probes:
        """Find out which members are reachable, and how far they are from each other."""
        replies = await self.call_all(calls.blob_presence, _digests_request(()))
        return {reply.member: reply.round_trips for reply in replies if isinstance(reply, BlobPresence)}

    async def probe_layout(self, read: LocalReader) -> Layout:
        """Probe the members, and then read the layout with `read`."""
        return await self.layout(read, await self.probe())

    async def layout(self, read: LocalReader, probes: Probes) -> Layout:
        """Read the layout. The state of a standalone node lists no members, so that node is added as the only one."""
        layout = await read(partial(read_layout, probes))
        own = self._this_member
        standalone = ClusterMember(own.member, own.region, own.store_id, reachable=own.member in probes)
        return layout if layout.members else replace(layout, members=(standalone,))

    @property
    def regions(self) -> set[str]:
        """The regions that have a member."""
        return {self._this_member.region, *(member.region for member in self._listed().values())}

    async def presence(self, digests: Sequence[Digest]) -> list[PresenceReply]:
        """Query every member for which of the blobs it has.

        Raises:
            StoreError: this member's own store failed.
        """
        batches = _in_batches(digests) or [()]
        own = self._presence_reply(self._this_member.member, await self._this_member.presence(digests))
        others = await asyncio.gather(*(self._query_presence(member, batches) for member in self.others))
        return [own, *others]

    async def request_fetch(
        self, digests: Sequence[Digest], members: Collection[str] | None
    ) -> list[FetchBlobsResponse | UnreachableMember]:
        """Request that `members` (all members if None) fetch the blobs that they are missing.

        Raises:
            StoreError, StateRejected, sqlite.Error: this member's own store or state failed.
        """
        batches = _in_batches(digests)
        chosen = [member for member in (self._this_member.member, *self.others) if members is None or member in members]
        return list(await asyncio.gather(*(self._request_member_fetch(member, batches) for member in chosen)))

    @property
    def others(self) -> Sequence[str]:
        """The names of all members except this one."""
        return sorted(self._members)

    def unknown(self, members: Collection[str]) -> list[str]:
        """Return the names in `members` that are not members of the cluster."""
        return sorted({*members} - {self._this_member.member, *self.others})

    async def _query_presence(self, member: str, batches: Sequence[Sequence[Digest]]) -> PresenceReply:
        results: list[BlobPresence] = []
        for batch in batches:
            response = await self.call(member, calls.blob_presence, _digests_request(batch, include_report=not results))
            if isinstance(response, UnreachableMember):
                return self._presence_reply(member, None, response.reason)
            results.append(response)
        present = tuple(digest for result in results for digest in result.present)
        return self._presence_reply(member, msgspec.structs.replace(results[0], present=present))

    async def _request_member_fetch(
        self, member: str, batches: Sequence[Sequence[Digest]]
    ) -> FetchBlobsResponse | UnreachableMember:
        results: list[FetchBlobsResponse] = []
        for batch in batches:
            if member == self._this_member.member:
                results.append(await self._this_member.request_fetch(batch))
                continue
            response = await self.call(member, calls.fetches, _digests_request(batch))
            if isinstance(response, UnreachableMember):
                return response
            results.append(response)
        return FetchBlobsResponse(
            member=member,
            region=results[0].region if results else self._region(member),
            queued=sum(result.queued for result in results),
            present=sum(result.present for result in results),
            unknown=sum(result.unknown for result in results),
            denied=sum(result.denied for result in results),
        )

    def _presence_reply(self, name: str, presence: BlobPresence | None, reason: str = "") -> PresenceReply:
        if presence:
            return PresenceReply(name, presence.region, presence.store_id, presence)
        member = self._listed().get(name)
        return PresenceReply(name, self._region(name), member.store if member else "", None, reason)

    def _region(self, name: str) -> str:
        """Return the region of a member, or an empty string if it is unknown."""
        if name == self._this_member.member:
            return self._this_member.region
        member = self._listed().get(name)
        return member.region if member else ""

    def _listed(self) -> dict[str, ClusterMember]:
        """Return the members by name. A node whose state is missing or damaged can still make calls."""
        with suppress(StateRejected, sqlite.Error, OSError):
            return {member.name: member for member in self._this_member.read_blocking(members)}
        return {}


def _in_batches(digests: Sequence[Digest]) -> list[Sequence[Digest]]:
    return [digests[offset : offset + MAX_DIGESTS] for offset in range(0, len(digests), MAX_DIGESTS)]


def _digests_request(digests: Sequence[Digest], *, include_report: bool = False) -> DigestsRequest:
    return DigestsRequest(digests=tuple(map(str, digests)), include_report=include_report)


def build_request[Q: msgspec.Struct](call: PeerCall[Any, Q, Any], request: Q, timeout_seconds: float) -> PeerRequest:
    """Build the HTTP request for a call. It can be sent only once."""
    body = msgspec.json.encode(request)

    async def chunks() -> AsyncIterator[bytes]:
        yield body

    headers = [("content-type", "application/json"), ("content-length", str(len(body)))]
    return PeerRequest("POST", call.path, headers, chunks(), expect_continue=False, timeout_seconds=timeout_seconds)


def decode_reply[R: MemberReply](member: str, body: bytes, reply_type: type[R]) -> R:
    """Decode a member's reply. Raises PeerProtocolError if it is invalid, or names another member."""
    try:
        result = msgspec.json.decode(body, type=reply_type)
    except DECODE_ERRORS as error:
        raise PeerProtocolError(f"{member} sent an invalid response: {error}"[:300]) from error
    if result.member != member:
        raise PeerProtocolError(f"{member} identified itself as {result.member[:80]}")
    return result
