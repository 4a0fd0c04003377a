"""A client that queries the members of the cluster through their peer APIs, with a timeout per request."""

import asyncio
from collections.abc import Collection, Sequence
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
from replication.timing import RESPONSE_SECONDS


@dataclass(frozen=True, slots=True)
class PresenceReply:
    """A member's blobs, or else the `reason` why it did not respond. An unknown region or store is empty."""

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
        self.this_member = this_member
        self._members = others
        self._peers = peers

    async def call[Q: msgspec.Struct, R: MemberReply](
        self, member: str, call: PeerCall[Any, Q, R], request: Q
    ) -> R | UnreachableMember:
        """Send a request to another member and return its reply, or the reason why there is none."""
        assert self._peers
        try:
            return await call_member(self._peers, member, call, request)
        except PeerError as error:
            return UnreachableMember(member, self._describe(member).region, str(error).removeprefix(f"{member}: "))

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
                call.handler(self, request) if name == self.this_member.member else self.call(name, call, request)
                for name in members
            )
        )

    async def call_all[Q: msgspec.Struct, R: MemberReply](
        self, call: PeerCall[MemberContext, Q, R], request: Q
    ) -> list[R | UnreachableMember]:
        """Send a request to all members, as `call_each` does, and return this member's reply first."""
        return await self.call_each([self.this_member.member, *self.others], call, request)

    async def probe(self) -> Probes:
        """Find out which members are reachable, and how far they are from each other."""
        replies = await self.call_all(calls.blob_presence, DigestsRequest(digests=(), include_report=False))
        return {reply.member: reply.round_trips for reply in replies if isinstance(reply, BlobPresence)}

    async def probe_layout(self, read: LocalReader) -> Layout:
        """Probe the members, and then read the layout with `read`."""
        return await self.layout(read, await self.probe())

    async def layout(self, read: LocalReader, probes: Probes) -> Layout:
        """Read the layout. The state of a standalone node lists no members, so that node is added as the only one."""
        layout = await read(partial(read_layout, probes))
        own = self.this_member
        standalone = ClusterMember(own.member, own.region, own.store_id, reachable=own.member in probes)
        return layout if layout.members else replace(layout, members=(standalone,))

    @property
    def regions(self) -> set[str]:
        """The regions that have a member."""
        return {self.this_member.region, *(member.region for member in self._listed().values())}

    async def presence(self, digests: Sequence[Digest]) -> list[PresenceReply]:
        """Query every member for which of the blobs it has. Raises StoreError if this member's own store fails."""

        async def query(member: str) -> PresenceReply:
            replies = await self._call_in_batches(member, calls.blob_presence, digests)
            if isinstance(replies, UnreachableMember):
                return PresenceReply(member, replies.region, self._describe(member).store, None, replies.reason)
            present = tuple(digest for reply in replies for digest in reply.present)
            presence = msgspec.structs.replace(replies[0], present=present)
            return PresenceReply(member, presence.region, presence.store_id, presence)

        return await asyncio.gather(*map(query, [self.this_member.member, *self.others]))

    async def request_fetch(
        self, digests: Sequence[Digest], members: Collection[str] | None
    ) -> list[FetchBlobsResponse | UnreachableMember]:
        """Have `members`, or all if None, fetch the blobs that they lack. The errors are this member's own."""

        async def request(member: str) -> FetchBlobsResponse | UnreachableMember:
            replies = await self._call_in_batches(member, calls.fetches, digests)
            if isinstance(replies, UnreachableMember):
                return replies
            counts = ("queued", "present", "unknown", "denied")
            totals = {name: sum(getattr(reply, name) for reply in replies) for name in counts}
            return msgspec.structs.replace(replies[0], **totals)

        chosen = [member for member in (self.this_member.member, *self.others) if members is None or member in members]
        return await asyncio.gather(*map(request, chosen))

    @property
    def others(self) -> Sequence[str]:
        """The names of all members except this one."""
        return sorted(self._members)

    def unknown(self, members: Collection[str]) -> list[str]:
        """Return the names in `members` that are not members of the cluster."""
        return sorted({*members} - {self.this_member.member, *self.others})

    async def _call_in_batches[R: MemberReply](
        self, member: str, call: PeerCall[MemberContext, DigestsRequest, R], digests: Sequence[Digest]
    ) -> list[R] | UnreachableMember:
        replies: list[R] = []
        for start in range(0, len(digests) or 1, MAX_DIGESTS):
            batch = tuple(map(str, digests[start : start + MAX_DIGESTS]))
            (reply,) = await self.call_each([member], call, DigestsRequest(digests=batch, include_report=not replies))
            if isinstance(reply, UnreachableMember):
                return reply
            replies.append(reply)
        return replies

    def _describe(self, name: str) -> ClusterMember:
        """Return a member. Its region and store are empty if they are unknown."""
        return self._listed().get(name) or ClusterMember(name, "", "")

    def _listed(self) -> dict[str, ClusterMember]:
        """Return the members by name. A node whose state is missing or damaged can still make calls."""
        with suppress(StateRejected, sqlite.Error, OSError):
            return {member.name: member for member in self.this_member.read_blocking(members)}
        return {}


async def call_member[Q: msgspec.Struct, R: MemberReply](
    peers: PeerRequester, member: str, call: PeerCall[Any, Q, R], request: Q
) -> R:
    """Send a request to another member and return its reply. Raises PeerError."""
    seconds = RESPONSE_SECONDS + call.processing_seconds(request)
    headers = [("content-type", "application/json")]
    post = PeerRequest("POST", call.path, seconds + MAX_DELAY_SECONDS, headers, msgspec.json.encode(request))
    try:
        async with timeout_in_steps(seconds):
            try:
                response = await peers.request(member, post)
            except PeerUnreachable:  # Retry once, because a pooled connection may have been closed.
                response = await peers.request(member, post)
    except TimeoutError:
        raise PeerUnreachable(f"no response within {seconds:.0f} s") from None

    if response.status != 200:
        raise PeerProtocolError(f"{member} responded with HTTP status {response.status}")
    return decode_reply(member, response.body, call.reply_type)


def decode_reply[R: MemberReply](member: str, body: bytes, reply_type: type[R]) -> R:
    """Decode a member's reply. Raises PeerProtocolError if it is invalid, or names another member."""
    try:
        result = msgspec.json.decode(body, type=reply_type)
    except DECODE_ERRORS as error:
        raise PeerProtocolError(f"{member} sent an invalid response: {error}"[:300]) from error
    if result.member != member:
        raise PeerProtocolError(f"{member} identified itself as {result.member[:80]}")
    return result
