"""The peer API application, which a gateway serves on a separate listener that only other nodes can reach.

It serves the blobs in this node's store regardless of repository, the inventory of cached blobs, the node's identity,
its replication status, and requests for upload sessions that this node owns. It never forwards a request to another
node.
"""

import asyncio
import re
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path

from consensus.system import sqlite
from node.access import UNRESTRICTED, NoAuthentication
from node.api.oci import blobs, routes
from node.api.oci.app import OciApp, create_app
from node.api.oci.context import AccessControl, Context
from node.api.oci.routes import Endpoint, Route, RouteMatch
from node.api.peer.batches import BLOB_BATCH
from node.api.peer.chunk_lists import ChunkLists
from node.cluster.inventory_db import read_inventory_page
from node.config.schema import Config
from node.http.errors import MalformedRequest, Overloaded, RouteUnknown
from node.http.request import Observer, Request
from node.http.response import Header, Response, json_response
from node.registry.service import Registry
from replication.peers.client import BLOBS_PATH, IDENTITY_PATH
from replication.peers.directory import PeerIdentity
from replication.peers.inventory import INVENTORY_PATH, LONG_POLL_SECONDS
from replication.peers.messages import BLOB_BATCH_PATH, CHUNK_LIST_PATH

_BLOBS_PREFIX = f"{BLOBS_PATH}/".encode()
_NUMBER = re.compile(r"[0-9]{1,18}", re.ASCII)
_MSGPACK_CONTENT_TYPE: Header = (b"content-type", b"application/msgpack")

PEER_BLOB = Route("peer_blob", dict.fromkeys(("GET", "HEAD"), Endpoint(None, blobs.get_local_blob)))


def create_peer_app(
    registry: Registry,
    peer_identity: PeerIdentity,
    *,
    config: Config,
    inventory: Path,
    until_inventory_changed: Callable[[int], Awaitable[object]],
    extra_routes: Mapping[bytes, Route],
    observe: Observer | None = None,
) -> OciApp:
    """Create the application for the peer API listener, which has already authenticated the caller.

    `inventory` is the path of the node's inventory database. `until_inventory_changed` waits for a change to it after a
    sequence number, and may return early. `extra_routes` maps further paths to their routes. A path that ends with a
    slash matches one more segment, which is passed to the handler.
    """

    async def get_identity(context: Context, request: Request) -> Response:
        return json_response(peer_identity)

    async def get_inventory(context: Context, request: Request) -> Response:
        incarnation = request.parameter("incarnation") or ""
        after = _int_parameter(request, "after")
        compacted = _int_parameter(request, "compacted")
        may_wait = bool(_int_parameter(request, "wait"))
        read_page = partial(read_inventory_page, inventory, incarnation, after, compacted)
        try:
            page = await asyncio.to_thread(read_page)
            is_unchanged = page.incarnation == incarnation and page.begin == page.end == after
            if may_wait and is_unchanged:
                with suppress(TimeoutError):
                    async with asyncio.timeout(LONG_POLL_SECONDS):
                        await until_inventory_changed(after)
                page = await asyncio.to_thread(read_page)
        except sqlite.Error as error:  # The replicator has not created the database yet.
            raise Overloaded("the inventory is not available yet; retry later") from error
        return Response(200, (_MSGPACK_CONTENT_TYPE,), page.encode())

    exact = {
        IDENTITY_PATH.encode(): Route("identity", {"GET": Endpoint(None, get_identity)}),
        INVENTORY_PATH.encode(): Route("inventory", {"GET": Endpoint(None, get_inventory)}),
        BLOB_BATCH_PATH.encode(): BLOB_BATCH,
        CHUNK_LIST_PATH.encode(): ChunkLists().route,
        **extra_routes,
    }
    member_access = AccessControl(NoAuthentication(UNRESTRICTED))  # The listener accepts only members' certificates.
    return create_app(
        registry, config=config, access_control=member_access, observe=observe, peer_match=partial(_match, exact)
    )


def _int_parameter(request: Request, name: str) -> int:
    text = request.parameter(name) or "0"
    if not _NUMBER.fullmatch(text):
        raise MalformedRequest(f"query parameter {name} must be a non-negative decimal integer")
    return int(text)


def _match(exact: Mapping[bytes, Route], path: bytes) -> RouteMatch:
    if path in exact:
        return RouteMatch(exact[path], None, ())
    parent, _, last = path.rpartition(b"/")
    if parent + b"/" in exact:
        return RouteMatch(exact[parent + b"/"], None, (last.decode("latin-1"),))
    if path.startswith(_BLOBS_PREFIX):
        return RouteMatch(PEER_BLOB, None, (path.removeprefix(_BLOBS_PREFIX).decode("latin-1"),))
    matched = routes.match(path)
    if matched.route is not routes.UPLOAD:
        raise RouteUnknown("the peer API has no such endpoint")
    return matched
