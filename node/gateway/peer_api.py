"""The server of a gateway's peer API. Only cluster members import this module."""

from __future__ import annotations

import socket
from functools import partial
from http import HTTPStatus

import msgspec
from starlette.responses import PlainTextResponse
from starlette.types import ASGIApp, Receive, Scope, Send

from node.api.peer.app import create_peer_app
from node.api.peer.copies import copy_routes
from node.api.peer.routes import peer_routes
from node.api.peer.salvage import with_salvage
from node.api.peer.uploads import upload_tail_route
from node.cluster.calls import MEMBER_CALLS
from node.cluster.inventory_db import inventory_file
from node.cluster.keeping import SENT_BATCH_PATH, keep
from node.cluster.membership import MemberView
from node.config.schema import Config, LimitsConfig
from node.features.loaded import PEER_CALLS
from node.gateway.assembly import Gateway, only_hook
from node.gateway.cluster_wiring import ClusterServices
from node.gateway.rc3_members import upload_mirrors, with_open_ranges
from node.health.checks import Check
from node.health.table import HealthTable
from node.http.request import Observer
from node.http.server import HttpServer
from node.management.services import Services
from node.pki.peer_tls import PeerVerifier, server_context
from node.registry.intents.holder import INTENT_CALLS
from node.resources.keys import KEY_CALLS, KeyFiles
from node.runtime.service import unless_stopped
from replication.peers.client import UPLOADS_PATH
from replication.peers.messages import RECIPIENT_HEADER, WRONG_RECIPIENT

MAX_CONNECTIONS = 4096

COPY_PATHS = (keep.path, SENT_BATCH_PATH, upload_mirrors.path)


async def serve_peer_api(
    gateway: Gateway, cluster: ClusterServices, observe: Observer, salvage_app: ASGIApp | None = None
) -> HttpServer:
    """Start serving the peer API on the inherited socket. `salvage_app` lists the events for a salvage.

    Raises:
        OSError: the socket or the TLS files are not usable.
    """
    launch = gateway.inputs.launch
    config = launch.config
    services = gateway.services
    routes = {
        **peer_routes((*MEMBER_CALLS, upload_mirrors, *PEER_CALLS), services),
        **copy_routes(cluster.this_member, cluster.downloads),
        # These packages are below `Services`, so their handlers cannot refer to it.
        **peer_routes(KEY_CALLS, KeyFiles(config)),
        **peer_routes(INTENT_CALLS, services.registry.intents.holder),
        f"{UPLOADS_PATH}/".encode(): upload_tail_route(cluster.upload_tails),
    }
    inventory = inventory_file(config, launch.incarnation)

    async def until_inventory_changed(sequence: int) -> None:
        """End the wait when the gateway drains, so that a long poll does not delay its exit."""
        await unless_stopped(cluster.replicator.until_inventory_changed(sequence), services.stopping)

    peer_app = create_peer_app(
        services.registry,
        cluster.peer_identity,
        config=config,
        inventory=inventory,
        until_inventory_changed=until_inventory_changed,
        extra_routes=routes,
        observe=observe,
    )

    app = with_salvage(with_open_ranges(peer_app), salvage_app or peer_app)
    app = _with_store_check(app, services, gateway.inputs.health.table)
    for hook in gateway.hooks:
        if hook.peer_middleware:
            app = hook.peer_middleware(app)
    app = _with_recipient_check(app, cluster.members, config.node.name)

    serve_anonymous = only_hook(hook.serve_anonymous_peer for hook in gateway.hooks)
    anonymous_app = None
    if serve_anonymous:
        anonymous_app = _with_recipient_check(partial(serve_anonymous, services), cluster.members, config.node.name)

    server = HttpServer(
        app,
        _limits(config),
        tls=server_context(config),
        verify_peer=PeerVerifier(config.cluster.id, cluster.members, cluster.members.is_revoked),
        anonymous_app=anonymous_app,
    )
    await server.start(socket.socket(fileno=launch.peer_api_descriptor))
    return server


def _with_recipient_check(app: ASGIApp, members: MemberView, own_name: str) -> ASGIApp:
    """Refuse the requests that are meant for another member with this node's name, as Raft ignores such messages.

    Two clusters that were created from one configuration differ only in their ids. A salvage names no recipient.
    A node without a membership passes, so that it can report why it has not joined.
    """
    header_name = RECIPIENT_HEADER.encode()

    async def check(scope: Scope, receive: Receive, send: Send) -> None:
        recipient = dict(scope["headers"]).get(header_name)
        own_id = members.qualified_id(own_name).encode()
        if recipient and own_id and recipient != own_id:
            refusal = PlainTextResponse(WRONG_RECIPIENT, HTTPStatus.MISDIRECTED_REQUEST)
            await refusal(scope, receive, send)
        else:
            await app(scope, receive, send)

    return check


def _with_store_check(app: ASGIApp, services: Services, health: HealthTable) -> ASGIApp:
    """Refuse other members while the store may be foreign, so that they neither use it nor record it in the log.

    A store that fails its check takes no copies, so that a durable push turns to another region at once.
    """
    exempt_paths = {call.path for call in PEER_CALLS if not call.needs_store}

    async def check(scope: Scope, receive: Receive, send: Send) -> None:
        refusal = services.store_refusal()
        if not refusal and scope["path"] in COPY_PATHS and health.has_reported_fault(Check.STORE):
            refusal = "the blob store of this member is failing"
        if refusal and scope["path"] not in exempt_paths:
            await PlainTextResponse(refusal, 503)(scope, receive, send)
        else:
            await app(scope, receive, send)

    return check


def _limits(config: Config) -> LimitsConfig:
    connections = min(MAX_CONNECTIONS, config.limits.connections)  # There are few members, and each may need many.
    return msgspec.structs.replace(config.limits, connections=connections, connections_per_client=connections)
