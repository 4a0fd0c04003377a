"""The JSON calls between members. One declaration serves both `ClusterClient` and the peer API's routes.

To add a call, decorate its handler with `peer_call` and list it in a feature's `peer_calls`. The gateway passes its
`Services` to the handler. A handler that needs only a `MemberContext` also works with `ClusterClient.call_all`.

Every call is a POST request. Members may run different releases during an upgrade, so both sides ignore unknown fields,
and a new field needs a default value.
"""

import inspect
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Protocol, get_type_hints

import msgspec

from consensus.model.names import Digest
from node.cluster.this_member import PLAN_SECONDS, ThisMember
from node.schemas.base import NoArguments
from node.schemas.replication import (
    BlobPresence,
    DigestsRequest,
    FetchBlobsResponse,
    MemberLeases,
    MemberPlan,
    MemberPullStats,
    MemberStatus,
    PolicyDraft,
    RepositoryRequest,
)


class MemberReply(Protocol):
    """The fields that every reply has."""

    @property
    def member(self) -> str:
        """The name of the member that sent the reply."""

    @property
    def region(self) -> str:
        """The region of that member."""


class MemberContext(Protocol):
    """The part of `Services` that every process has. A `ClusterClient` provides it when a member calls itself."""

    @property
    def this_member(self) -> ThisMember:
        """The member that handles the call."""


@dataclass(frozen=True, slots=True)
class PeerCall[S, Q: msgspec.Struct, R: MemberReply]:
    """A call that sends a request `Q` to a member and returns a reply `R`. Its handler needs the context `S`.

    `processing_seconds` returns the longest time that the member may spend on a request. The caller adds that time to
    its timeout. A member refuses a call that `needs_store` while its blob store may belong to another cluster.
    """

    path: str
    request_type: type[Q]
    reply_type: type[R]
    handler: Callable[[S, Q], Awaitable[R]]
    processing_seconds: Callable[[Q], float]
    needs_store: bool = True


def peer_call[S, Q: msgspec.Struct, R: MemberReply](
    path: str, *, processing_seconds: Callable[[Any], float] = lambda _: 0.0, needs_store: bool = True
) -> Callable[[Callable[[S, Q], Awaitable[R]]], PeerCall[S, Q, R]]:
    """Declare a handler as the call at `/meridian/peer/v1/<path>`, with the types and the name of the handler."""

    def declare(handler: Callable[[S, Q], Awaitable[R]]) -> PeerCall[S, Q, R]:
        types = get_type_hints(handler)
        _, request = inspect.signature(handler).parameters
        return PeerCall(
            f"/meridian/peer/v1/{path}", types[request], types["return"], handler, processing_seconds, needs_store
        )

    return declare


@peer_call("replication")
async def replication(context: MemberContext, request: NoArguments) -> MemberStatus:
    """Return the member's replication status."""
    return await context.this_member.status()


@peer_call("leases")
async def leases(context: MemberContext, request: NoArguments) -> MemberLeases:
    """Return the member's read lease status."""
    return await context.this_member.leases()


@peer_call("blobs/presence")
async def blob_presence(context: MemberContext, request: DigestsRequest) -> BlobPresence:
    """Return which of the blobs the member has."""
    return await context.this_member.presence(_unique_digests(request), include_report=request.include_report)


@peer_call("fetches")
async def fetches(context: MemberContext, request: DigestsRequest) -> FetchBlobsResponse:
    """Queue the blobs that the member is missing."""
    return await context.this_member.request_fetch(_unique_digests(request))


@peer_call("plans", processing_seconds=lambda _: PLAN_SECONDS)
async def plans(context: MemberContext, request: PolicyDraft) -> MemberPlan:
    """Estimate the blobs that the member would have to fetch under a policy."""
    return await context.this_member.plan(request.policy)


@peer_call("pull-stats")
async def pull_stats(context: MemberContext, request: RepositoryRequest) -> MemberPullStats:
    """Return the member's pull statistics for a repository."""
    return await context.this_member.pull_stats(request.repository)


MEMBER_CALLS: tuple[PeerCall[MemberContext, Any, Any], ...] = (
    replication,
    leases,
    blob_presence,
    fetches,
    plans,
    pull_stats,
)


def _unique_digests(request: DigestsRequest) -> list[Digest]:
    return [Digest.parse(text) for text in dict.fromkeys(request.digests)]
