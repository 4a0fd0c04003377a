"""Construction of the services that connect a gateway to other nodes. Only cluster members import this module."""

from __future__ import annotations

import asyncio
import os
import socket
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import msgspec
from starlette.responses import PlainTextResponse
from starlette.types import ASGIApp, Receive, Scope, Send

from node.api.oci.upload_proxy import UploadProxy
from node.api.peer.app import IdentityResponse, create_peer_app
from node.api.peer.faults import with_faults
from node.api.peer.routes import peer_routes
from node.api.peer.salvage import with_salvage
from node.api.peer.uploads import upload_tail_route
from node.cluster.calls import LOCAL_CALLS
from node.cluster.client import ClusterClient
from node.cluster.inventory_db import advertised_locations, inventory_file
from node.cluster.membership import MemberView, open_member_view
from node.cluster.peer_client import create_peer_client
from node.cluster.this_member import ThisMember
from node.config.schema import Config, LimitsConfig
from node.features.loaded import PEER_CALLS
from node.features.operations.enrollment.authority import member_trust
from node.features.operations.enrollment.join import serve_join
from node.features.operations.faults.member import CALLS as FAULT_CALLS
from node.features.operations.members.status import Inspector, inspect
from node.features.operations.regions.report import member_health
from node.features.placement.gc.erasure import purge_blobs
from node.features.placement.gc.unknown import scan_store
from node.features.registries.upstreams.jobs import upstream_job
from node.http.request import Observer
from node.http.server import HttpServer
from node.management.services import Services
from node.metadata.rpc import MetadataClient
from node.pki.peer_tls import PeerVerifier, server_context
from node.registry.durability.announce import UploadAnnouncer
from node.registry.durability.gate import DurabilityGate
from node.registry.durability.replica import COPY_CALLS, CopyHolder
from node.registry.remote.blobs import RemoteBlobs
from node.registry.remote.reachability import StoreReachability
from node.registry.service import Registry, RemoteRegions
from node.replicator.rpc import ReplicatorClient
from node.resources.keys import KEY_CALLS, KeyFiles
from node.runtime.faults import FaultFile
from node.runtime.identity import NodeIdentity
from node.runtime.ipc import IpcClient
from node.runtime.launch import UPSTREAM_SOCKET, ProcessSpec
from node.storage.base import NodeStore
from node.storage.downloads import DOWNLOADS_DIRECTORY, FilesystemDownloads
from node.storage.upload_tail import UploadTails
from node.telemetry import metrics
from replication.fetch.passthrough import PassthroughManager
from replication.peers.client import UPLOADS_PATH, PeerClient

MAX_CONNECTIONS = 4096


@dataclass(frozen=True, slots=True)
class ClusterServices:
    """A gateway's clients for reaching other nodes, and the components behind its peer API."""

    peer_identity: IdentityResponse
    remote_blobs: RemoteBlobs
    remote: RemoteRegions
    upload_proxy: UploadProxy
    replicator: ReplicatorClient
    this_member: ThisMember
    cluster: ClusterClient
    members: MemberView
    copy_holder: CopyHolder
    upload_tails: UploadTails
    upstream_jobs: IpcClient


async def connect(
    launch: ProcessSpec,
    identity: NodeIdentity,
    blobs: NodeStore,
    stack: AsyncExitStack,
    *,
    metadata: MetadataClient | None = None,
) -> ClusterServices:
    """Create the cluster services. Neither the other nodes nor the replicator need to be running.

    Raises:
        StoreError, OSError: local storage cannot be opened.
    """
    config = launch.config
    downloads = await asyncio.to_thread(
        FilesystemDownloads.open, config.data / DOWNLOADS_DIRECTORY, blobs, incarnation=launch.incarnation
    )
    members = open_member_view(config, stack)
    peers = create_peer_client(config, members)
    stack.push_async_callback(peers.close)
    replicator = ReplicatorClient(launch.replicator_socket)
    stack.push_async_callback(replicator.close)
    remote_blobs = _remote_blobs(launch, peers, replicator, stack, blobs=blobs, downloads=downloads)
    peer_identity = IdentityResponse.from_config(identity, config, blobs.store_id)
    this_member = ThisMember(
        config.node.name,
        config.node.region,
        state=config.data / "state",
        blobs=blobs,
        replicator=replicator,
        metadata=metadata,
        others=members,
    )
    cluster = ClusterClient(this_member, members, peers)
    copy_holder = CopyHolder(
        this_member, blobs, replicator, gateways=config.node.gateways or len(os.sched_getaffinity(0))
    )
    announcer = UploadAnnouncer(this_member, cluster)
    stack.push_async_callback(announcer.close)
    stack.push_async_callback((upstream_jobs := IpcClient(Path(launch.runtime, UPSTREAM_SOCKET))).close)
    return ClusterServices(
        peer_identity=peer_identity,
        remote_blobs=remote_blobs,
        remote=RemoteRegions(remote_blobs, DurabilityGate(this_member, cluster, copy_holder, config.limits), announcer),
        upload_proxy=UploadProxy(peers, identity.node_id),
        replicator=replicator,
        this_member=this_member,
        cluster=cluster,
        members=members,
        copy_holder=copy_holder,
        upload_tails=UploadTails(config.data / "uploads", blobs),
        upstream_jobs=upstream_jobs,
    )


def _remote_blobs(
    launch: ProcessSpec,
    peers: PeerClient,
    replicator: ReplicatorClient,
    stack: AsyncExitStack,
    *,
    blobs: NodeStore,
    downloads: FilesystemDownloads,
) -> RemoteBlobs:
    passthroughs = PassthroughManager(peers, observe=metrics.observe_transfer, acquire=replicator.acquire_bandwidth)
    stack.push_async_callback(passthroughs.close)
    cached_locations = partial(advertised_locations, inventory_file(launch.config, launch.incarnation))
    reachability = StoreReachability(peers)
    stack.push_async_callback(reachability.close)
    remote_blobs = RemoteBlobs(
        replicator,
        passthroughs,
        blobs=blobs,
        downloads=downloads,
        cached_locations=cached_locations,
        any_reachable=reachability.any_reachable,
    )
    stack.push_async_callback(remote_blobs.close)
    return remote_blobs


async def serve_peer_api(
    launch: ProcessSpec,
    registry: Registry,
    services: ClusterServices,
    observe: Observer,
    clients: ASGIApp | None = None,
    *,
    management: Services | None = None,
) -> HttpServer:
    """Start serving the peer API on the inherited socket. `clients` serves the requests of a salvage.

    With `management`, nodes that have no certificate yet can ask for one, and members can query this one's health.

    Raises:
        OSError: the socket or the TLS files are not usable.
    """
    config = launch.config
    inventory = inventory_file(config, launch.incarnation)
    app = create_peer_app(
        registry,
        services.peer_identity,
        config=config,
        inventory=inventory,
        extra_routes={
            **peer_routes(*(call.bind(services.this_member) for call in (*LOCAL_CALLS, *PEER_CALLS))),
            **peer_routes(*(call.bind(KeyFiles(config)) for call in KEY_CALLS)),
            **peer_routes(inspect.bind(Inspector(config, services.this_member, services.members))),
            **peer_routes(*(call.bind(management) for call in FAULT_CALLS if management)),
            **peer_routes(member_trust.bind(config)),
            **(peer_routes(member_health.bind(management)) if management else {}),
            **(peer_routes(purge_blobs.bind(management), scan_store.bind(management)) if management else {}),
            **peer_routes(upstream_job.bind(services.upstream_jobs)),
            **peer_routes(*(call.bind(services.copy_holder) for call in COPY_CALLS)),
            f"{UPLOADS_PATH}/".encode(): upload_tail_route(services.upload_tails),
        },
        observe=observe,
    )
    verifier = PeerVerifier(config.cluster.id, services.members, services.members.is_revoked)
    server = HttpServer(
        with_faults(
            _with_store_check(with_salvage(app, clients or app), management), FaultFile(Path(launch.runtime)).link_delay
        ),
        _limits(config),
        tls=server_context(config),
        verify_peer=verifier,
        anonymous_app=partial(serve_join, management) if management else None,
    )
    await server.start(socket.socket(fileno=launch.peer_api_descriptor))
    return server


def _with_store_check(app: ASGIApp, management: Services | None) -> ASGIApp:
    """Refuse other members while the store may be foreign, so that they neither use it nor record it in the log."""

    async def check(scope: Scope, receive: Receive, send: Send) -> None:
        refusal = management.store_refusal() if management else ""
        if refusal and scope["path"] != inspect.path:
            await PlainTextResponse(refusal, 503)(scope, receive, send)
        else:
            await app(scope, receive, send)

    return check


def _limits(config: Config) -> LimitsConfig:
    connections = min(MAX_CONNECTIONS, config.limits.connections)  # There are few members, and each may need many.
    return msgspec.structs.replace(config.limits, connections=connections, connections_per_client=connections)
