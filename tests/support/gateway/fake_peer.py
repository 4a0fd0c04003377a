"""A fake cluster member that has a valid certificate and sends whatever responses a test chooses."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

import msgspec

from consensus.model.names import StoreId
from node.cluster import calls
from node.config.schema import LimitsConfig
from node.http.request import Receive, Scope, Send
from node.http.server import HttpServer
from replication.peers.inventory import INVENTORY_PATH
from tests.support.gateway.cluster import InProcessCluster
from tests.support.membership.member_certificates import CLUSTER_ID

NODE_ID = "f" * 32


@dataclass
class RangeRequest:
    """A request for the bytes of a blob from `offset` up to, but not including, `stop`.

    A handler can wait for the `resume` event, which the test sets.
    """

    offset: int
    stop: int
    send: Send
    resume: asyncio.Event
    sent_until: int = 0

    async def send_headers(self, size: int) -> None:
        """Send the status and headers of a correct response for a blob of `size` bytes."""
        stop = min(self.stop, size)
        headers = [(b"content-length", b"%d" % (stop - self.offset))]
        headers.append((b"content-range", b"bytes %d-%d/%d" % (self.offset, stop - 1, size)))
        await self.send({"type": "http.response.start", "status": 206, "headers": headers})

    async def send_all(self, content: bytes) -> None:
        """Send a complete, correct response."""
        await self.send_headers(len(content))
        await self.send_body(content[self.offset : self.stop], more=False)

    async def send_partial(self, content: bytes, until: int) -> None:
        """Send the start of a correct response, up to blob offset `until`. `send_rest` completes it."""
        await self.send_headers(len(content))
        self.sent_until = max(self.offset, min(until, self.stop))
        await self.send_body(content[self.offset : self.sent_until])

    async def send_rest(self, content: bytes) -> None:
        """Complete a response that `send_partial` started."""
        await self.send_body(content[self.sent_until : self.stop], more=False)

    async def send_body(self, body: bytes, *, more: bool = True) -> None:
        await self.send({"type": "http.response.body", "body": body, "more_body": more})


BlobHandler = Callable[[RangeRequest], Awaitable[None]]
AsgiHandler = Callable[[Scope, Receive, Send], Awaitable[None]]


async def _not_found(scope: Scope, receive: Receive, send: Send) -> None:
    await send({"type": "http.response.start", "status": 404, "headers": [(b"content-length", b"0")]})
    await send({"type": "http.response.body", "body": b""})


@dataclass
class FakePeer:
    """An ASGI application that imitates the peer API of a member.

    It responds to identity requests itself. `blob_handler` handles blob requests, except that HEAD gets 404.
    `inventory_handler` handles inventory requests, which get 404 by default. `default_handler` handles all others.
    """

    name: str
    store: StoreId
    blob_handler: BlobHandler
    default_handler: AsgiHandler | None = None
    inventory_handler: AsgiHandler | None = None
    resume: asyncio.Event = field(default_factory=asyncio.Event)
    offsets: list[int] = field(default_factory=list)
    identity_requests: int = 0
    shares_store: bool = False

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        path = scope["path"]
        if path == "/meridian/peer/v1/identity":
            self.identity_requests += 1
            identity = {"cluster_id": CLUSTER_ID, "node_id": NODE_ID, "member": self.name, "region": "x"}
            body = msgspec.json.encode({**identity, "store_id": self.store, "shares_store": self.shares_store})
            headers = [(b"content-length", b"%d" % len(body))]
            await send({"type": "http.response.start", "status": 200, "headers": headers})
            await send({"type": "http.response.body", "body": body})
        elif path.startswith("/meridian/peer/v1/blobs/") and scope["method"] == "HEAD":
            await _not_found(scope, receive, send)
        elif path.startswith("/meridian/peer/v1/blobs/") and path != calls.blob_presence.path:
            first, last = map(int, dict(scope["headers"])[b"range"].removeprefix(b"bytes=").split(b"-"))
            self.offsets.append(first)
            await self.blob_handler(RangeRequest(first, last + 1, send, self.resume))
        elif path == INVENTORY_PATH:
            await (self.inventory_handler or _not_found)(scope, receive, send)
        elif self.default_handler:
            await self.default_handler(scope, receive, send)


async def never_respond(request: RangeRequest) -> None:
    """Wait for the `resume` event without sending a response."""
    await request.resume.wait()


@asynccontextmanager
async def fake_peer(
    cluster: InProcessCluster, name: str, blob_handler: BlobHandler = never_respond
) -> AsyncIterator[FakePeer]:
    """Run a fake peer at the named member's address for the duration of the block."""
    endpoint = cluster.endpoints.get(name) or cluster.add(name)
    peer = FakePeer(name, StoreId(name.encode().hex().ljust(32, "0")), blob_handler)
    server = HttpServer(peer, LimitsConfig(), tls=endpoint.files.server_context())
    await server.start(endpoint.listener)
    try:
        yield peer
    finally:
        peer.resume.set()
        await server.drain(0)
