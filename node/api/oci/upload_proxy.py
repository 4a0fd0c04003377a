"""A proxy for requests to upload sessions that belong to another node.

Any node may receive any request of a push, but only the node that started an upload has its data. The proxy streams the
request to that node without buffering it, and relays the response. A request is forwarded at most once: the receiving
node serves it or rejects it.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Protocol

from consensus.system.fair_queue import FairQueue
from consensus.system.hold import turn_within_hold
from node.errors import NodeBusy, UploadUnknown
from node.http.cycle import MAX_UNREAD_BYTES
from node.http.errors import ClientClosedRequest
from node.http.request import Request
from node.http.response import Response
from node.registry.upload_ids import owner_node
from replication.peers.directory import PeerDirectory, PeerUnreachable
from replication.peers.messages import PeerRequest, PeerRequester, PeerResponse

MAX_FORWARDS = 512
STALL_SECONDS = 45.0  # Longer than a client may pause, so reaching it means that the peer has stopped reading.
RESPONSE_TIMEOUT_SECONDS = 20.0
COMMIT_TIMEOUT_SECONDS = 120.0  # Completing an upload may require reading and syncing many gigabytes.

_REQUEST_HEADERS = ("content-type", "content-length", "content-range", "authorization")
_RESPONSE_HEADERS = frozenset(
    {"allow", "content-type", "docker-content-digest", "docker-upload-uuid", "location", "range", "retry-after"}
    | {"www-authenticate", "oci-chunk-min-length"}
)


class UploadProxyPeers(PeerRequester, Protocol):
    """The part of the peer client that the proxy uses."""

    @property
    def directory(self) -> PeerDirectory:
        """The directory of the other nodes."""


class UploadProxy:
    """One gateway's proxy for uploads that belong to other nodes."""

    def __init__(self, peers: UploadProxyPeers, node_id: str) -> None:
        """Create a proxy. `node_id` is the ID of this node."""
        self._peers = peers
        self._node_id = node_id
        self._forwards = FairQueue(MAX_FORWARDS)

    def remote_owner(self, signed_id: str) -> str:
        """Return the ID of the node that owns the upload, or "" if it is this node or the upload ID is malformed."""
        owner = owner_node(signed_id)
        return "" if owner == self._node_id else owner

    async def region_of(self, node_id: str) -> str:
        """Return the region that the node last reported.

        Raises:
            UploadUnknown: the node has never reported its region.
        """
        directory = self._peers.directory
        await directory.find_by_node(node_id)
        for peer in directory.last_known.values():
            if peer.node_id == node_id:
                return peer.region
        raise UploadUnknown

    async def forward(self, request: Request, node_id: str) -> Response:
        """Forward the request to the node and return its response.

        Raises:
            UploadUnknown: the node cannot be found, and no other node has the upload's data.
            PeerError: the node is slow to respond, or it disconnected or stalled during the request.
            NodeBusy: too many other requests were being forwarded during the whole hold.
            ClientClosedRequest: the client disconnected.
        """
        refusal = NodeBusy("too many upload requests are being forwarded to other nodes. Retry shortly.")
        async with turn_within_hold(self._forwards, request.share, refusal):
            response = await self._send(request, node_id)
        headers = [
            (name.encode(), text.encode("latin-1")) for name, text in response.headers if name in _RESPONSE_HEADERS
        ]
        return Response(response.status, headers, response.body)

    async def _send(self, request: Request, node_id: str) -> PeerResponse:
        body = _Body(request)
        try:
            return await self._send_once(request, node_id, body)
        except PeerUnreachable:
            # A pooled connection may have been closed. Retry once, unless the body has been partly consumed.
            if body.started:
                raise
        return await self._send_once(request, node_id, body)

    async def _send_once(self, request: Request, node_id: str, body: _Body) -> PeerResponse:
        member = await self._peers.directory.find_by_node(node_id)
        if member is None and self._peers.directory.may_be_slow(node_id):
            raise PeerUnreachable("the member that has the upload did not respond in time")
        if member is None:
            raise UploadUnknown
        try:
            async with asyncio.timeout(None) as deadline:
                return await self._peers.request(member, _peer_request(request, body.chunks(deadline)))
        except TimeoutError as error:
            raise PeerUnreachable(f"{member} stopped reading the forwarded request body") from error
        except PeerUnreachable as error:
            if body.client_disconnected:
                raise ClientClosedRequest from error
            raise


class _Body:
    """A request body that is being streamed to another node."""

    def __init__(self, request: Request) -> None:
        self._request = request
        self.started = False
        self.client_disconnected = False

    async def chunks(self, deadline: asyncio.Timeout) -> AsyncIterator[bytes]:
        """Yield the body's chunks. Each chunk extends the deadline, and the end of the body clears it."""
        loop = asyncio.get_running_loop()
        self.started = True
        try:
            deadline.reschedule(loop.time() + STALL_SECONDS)
            async for chunk in self._request.chunks():
                yield chunk
                deadline.reschedule(loop.time() + STALL_SECONDS)
            deadline.reschedule(None)
        except ClientClosedRequest:
            self.client_disconnected = True
            raise


def _peer_request(request: Request, chunks: AsyncIterator[bytes]) -> PeerRequest:
    headers = [(name, text) for name in _REQUEST_HEADERS if (text := request.header(name.encode())) is not None]
    length = request.content_length if request.has_body else 0
    target = request.path + (b"?" + request.query if request.query else b"")
    return PeerRequest(
        method=request.method,
        target=target.decode("latin-1"),
        headers=[*headers, ("x-request-id", request.request_id)],
        body=chunks if request.has_body else None,
        # Sending a short body is cheaper than a round trip for 100 (Continue). The peer may reject a longer one without
        # reading it.
        expect_continue=length is None or length > MAX_UNREAD_BYTES,
        timeout_seconds=COMMIT_TIMEOUT_SECONDS if request.method == "PUT" else RESPONSE_TIMEOUT_SECONDS,
    )
