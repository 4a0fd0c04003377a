"""The gateway process. A node runs several, which serve its HTTP APIs on inherited sockets."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import logging
import resource
import signal
import socket
import sqlite3
import ssl
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import msgspec
import uvloop

from consensus.db import files
from consensus.errors import StateRejected
from consensus.leases.shared_status import LeaseStatusReader, boot_id, open_shared_status
from consensus.proposer import Proposer
from consensus.state.view import StateReader
from node.api.activity import ClientActivity
from node.api.admin import OK, GatewayStorage, Health, create_admin_app
from node.api.health import HealthProbe
from node.api.management.app import ManagementApp, with_management
from node.api.oci.app import create_app, with_cors
from node.api.oci.context import AccessControl, RedirectUrlFactory
from node.cluster.client import ClusterClient
from node.cluster.membership import MemberView
from node.cluster.store_owner import StoreGuard
from node.cluster.this_member import ThisMember
from node.config.schema import Config, LimitsConfig
from node.features.lifecycle.retention.pulls import PullRecorder
from node.features.loaded import KINDS, OPERATIONS
from node.features.registries.upstreams.cache import start_cache
from node.features.security.admission.gate import AdmissionGate
from node.gateway.initial_metrics import initialize_metrics
from node.http.forwarded import TrustedProxies
from node.http.server import HttpServer
from node.management.services import Services
from node.metadata.consistency import Consistency, StandaloneConsistency, wait_until_caught_up
from node.metadata.lease_reads import LeaseReader
from node.metadata.rpc import MetadataClient
from node.pages.console import CONSOLE
from node.pki.reloading import Reloading
from node.pki.tls import TlsConfigError, load_tls_context
from node.registry.service import Registry
from node.registry.upload_ids import UploadIds
from node.resources.keys import KeyFiles, Keyring
from node.resources.service import ResourceService
from node.runtime import malloc
from node.runtime.alarm import read_alarm
from node.runtime.faults import FaultFile
from node.runtime.identity import IdentityError, NodeIdentity
from node.runtime.launch import ACTIVITY_FILE, SUPERSEDED_SIGNAL, THROTTLE_FILE, ProcessSpec
from node.storage.base import NodeStore
from node.storage.factory import apply_store_limits, open_store, open_uploads, url_presigner
from node.telemetry.audit import open_auditor
from node.telemetry.logs import configure_logging
from node.telemetry.requests import RequestObserver
from node.telemetry.tracing import export_spans
from replication.stores import StoreError

if TYPE_CHECKING:
    from node.gateway.cluster_wiring import ClusterServices

ADMIN_LIMITS = LimitsConfig(
    connections=256, url_bytes=1024, header_bytes=16384, header_count=64, body_stall_seconds=10.0
)
SOCKET_LIMITS = LimitsConfig(connections=512)
ADMIN_DRAIN_SECONDS = 2.0
STATE_POLL_SECONDS = 0.1
SPARE_DESCRIPTORS = 1024  # File descriptors reserved for blobs, uploads and other files.

log = logging.getLogger("node.gateway")


class _Opened(NamedTuple):
    """The services behind a gateway's APIs. `cluster` is None on a standalone node."""

    registry: Registry
    management: Services
    cluster: ClusterServices | None
    redirect_url: RedirectUrlFactory | None
    health: HealthProbe
    access_control: AccessControl


async def serve(launch: ProcessSpec) -> None:
    """Serve until SIGTERM, or until SUPERSEDED_SIGNAL signals that new gateways have taken over. Then drain.

    Raises:
        TlsConfigError, StoreError, StateRejected, IdentityError, OSError, sqlite3.Error: the gateway could not start.
    """
    config = apply_store_limits(launch.config)
    launch = msgspec.structs.replace(launch, config=config)
    tls = load_tls_context(config.listen)
    stopping = asyncio.Event()
    superseded = asyncio.Event()
    loop = asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGTERM, stopping.set)
    loop.add_signal_handler(SUPERSEDED_SIGNAL, superseded.set)
    async with AsyncExitStack() as stack:
        metadata = MetadataClient(launch.metadata_socket)
        stack.push_async_callback(metadata.close)
        initialize_metrics(config)
        health = Health(launch, metadata)
        admin = HttpServer(create_admin_app(health), ADMIN_LIMITS)
        await admin.start(socket.socket(fileno=launch.admin_descriptor))
        stack.push_async_callback(admin.drain, ADMIN_DRAIN_SECONDS)
        launch.report_started()
        stack.enter_context(export_spans(launch.name, config))
        observer = RequestObserver(launch.name, config.telemetry)
        stack.callback(observer.close)
        opened = await _open_registry(launch, health, metadata, stack, stopping, observer=observer)
        if opened is None:
            return
        if not config.cluster.members:
            await wait_until_caught_up(metadata.status, stopping)
        servers = await _start_servers(launch, opened, observer, tls)
        stack.push_async_callback(_cancel, asyncio.create_task(malloc.trim_periodically()))
        gc.collect()
        gc.freeze()  # The objects created so far are permanent, so Python's collector can skip them.
        health.registry = OK
        launch.report_ready()
        log.info("gateway_serving")
        await _wait_for_any(stopping, superseded)
        if superseded.is_set():
            admin.stop_accepting()  # This gateway's status no longer represents the node.
        else:
            health.registry = "draining"
        opened.management.stopping.set()
        clean = await asyncio.gather(*(http_server.drain(config.supervisor.drain_seconds) for http_server in servers))
        log.info("gateway_stopped", extra={"clean": all(clean)})


async def _start_servers(
    launch: ProcessSpec, opened: _Opened, observer: RequestObserver, tls: Reloading[ssl.SSLContext] | None
) -> list[HttpServer]:
    """Start serving the registry address, the node's Unix socket and, on a member, the peer API."""
    config = launch.config
    upload_proxy = opened.cluster.upload_proxy if opened.cluster else None
    create_registry_app = partial(
        create_app,
        opened.registry,
        config=config,
        observe=observer,
        upload_proxy=upload_proxy,
        redirect_url=opened.redirect_url,
        health=opened.health,
    )
    registry = create_registry_app(access_control=opened.access_control)
    tracked = ClientActivity(registry, registry.fast_path, Path(launch.runtime, ACTIVITY_FILE))
    app = with_management(
        with_cors(tracked, config.http.cors_origins), ManagementApp(opened.management, OPERATIONS, observer)
    )
    app = CONSOLE.mount(app, config, observer)
    public = HttpServer(app, _limits(config), tls=tls, fast_path=tracked, proxies=TrustedProxies(config.http))
    await public.start(socket.socket(fileno=launch.registry_descriptor))
    trusted = ManagementApp(opened.management, OPERATIONS, observer, trusted=True)
    socket_server = HttpServer(trusted, SOCKET_LIMITS)
    await socket_server.start(socket.socket(fileno=launch.api_descriptor))
    if not opened.cluster:
        return [public, socket_server]
    from node.gateway.cluster_wiring import serve_peer_api

    members = AccessControl(audit=opened.management.audit)  # The peer listener has authenticated its callers.
    clients = with_management(create_registry_app(access_control=members), trusted)
    peer = await serve_peer_api(
        launch, opened.registry, opened.cluster, observer, clients, management=opened.management
    )
    return [public, socket_server, peer]


async def _open_registry(
    launch: ProcessSpec,
    health: Health,
    metadata: MetadataClient,
    stack: AsyncExitStack,
    stopping: asyncio.Event,
    *,
    observer: RequestObserver,
) -> _Opened | None:
    """Open the stores and the state, and create the services on top of them.

    Return None if the process is stopped before the state database exists.
    """
    config = launch.config
    identity = NodeIdentity.from_config(config)
    blobs = await _open_guarded_store(health, identity, stack)
    uploads = open_uploads(launch, blobs)
    views = await _open_views(launch, stopping)
    if views is None:
        return None
    stack.callback(views.close)
    health.storage = GatewayStorage(views, uploads)
    services = None
    consistency: Consistency = StandaloneConsistency(views)
    if config.cluster.members:
        from node.gateway.cluster_wiring import connect  # Only cluster members load the peer client.

        services = await connect(launch, identity, blobs, stack, metadata=metadata)
        health.replicator = services.replicator.status
        lease_status = LeaseStatusReader(open_shared_status(launch.lease_status_descriptor), boot_id())
        consistency = lease_reader = LeaseReader(
            views,
            lease_status.read,
            metadata.sync,
            stale_seconds=config.registry.max_staleness_seconds,
            observe=observer.record_read,
            halted=lambda: "this member has halted; use another region" if read_alarm(config.data) else "",
        )
        stack.push_async_callback(lease_reader.close)
    proposer = Proposer(metadata, f"{config.node.name}/{launch.name}")
    member = (
        (services.this_member, services.cluster, services.members) if services else _standalone_member(config, blobs)
    )
    registry = Registry(
        views=views,
        proposer=proposer,
        blobs=blobs,
        uploads=uploads,
        upload_ids=UploadIds(identity.node_id, identity.upload_secret),
        config=config,
        admission=AdmissionGate(consistency.read, member[0], proposer),
        consistency=consistency,
        remote=services.remote if services else None,
    )
    management = _management_services(health, views, consistency, proposer, member, registry=registry)
    replicator = services.replicator if services else None
    management, access_control = _control_access(launch, management, consistency, stack, identity)
    registry.upstreams = await start_cache(launch, management, blobs, replicator, stack)
    probe = HealthProbe(health, consistency, views, access_control.refusal)
    activity_file = Path(launch.runtime, ACTIVITY_FILE)
    management = replace(management, check_health=partial(probe, local=False), activity_file=activity_file)
    return _Opened(registry, management, services, url_presigner(config, blobs), probe, access_control)


async def _open_guarded_store(health: Health, identity: NodeIdentity, stack: AsyncExitStack) -> NodeStore:
    """Open the blob store, and keep checking whether it is this cluster's. Requests are refused until it is."""
    blobs = await open_store(health.launch.config, identity, stack)
    guard = StoreGuard(health.launch.config, blobs)
    await guard.inspect()
    stack.push_async_callback(_cancel, asyncio.create_task(guard.watch()))
    health.store_guard = guard
    return blobs


def _control_access(
    launch: ProcessSpec, services: Services, consistency: Consistency, stack: AsyncExitStack, identity: NodeIdentity
) -> tuple[Services, AccessControl]:
    """Add audit and authentication to both APIs, as far as they are configured, and the recording of pulls."""
    config = launch.config
    issue_token = None
    services = replace(services, audit=stack.enter_context(open_auditor(config, launch.name)))
    if config.auth.mode != "none":
        from node.gateway.auth_wiring import with_authentication

        throttle_file = Path(launch.runtime, THROTTLE_FILE)
        services, issue_token = with_authentication(services, consistency, stack, throttle_file, identity.upload_secret)
    recorder = stack.enter_context(contextlib.closing(PullRecorder(services.audit, config.data, services.state)))
    control = AccessControl(services.authenticator, issue_token, recorder)
    if config.cluster.members:
        faults = FaultFile(Path(launch.runtime))
        control = replace(control, refusal=lambda: services.store_refusal() or faults.refusal())
    return services, control


def _management_services(
    health: Health,
    state: StateReader,
    consistency: Consistency,
    proposer: Proposer,
    member: tuple[ThisMember, ClusterClient, MemberView],
    *,
    registry: Registry,
) -> Services:
    config = health.launch.config
    read = consistency.read
    (this_member, cluster, members) = member
    keyring = Keyring(KeyFiles(config), read, proposer, cluster)
    return Services(
        config=config,
        read=read,
        state=state,
        proposer=proposer,
        registry=registry,
        resources=ResourceService(
            KINDS, read=read, proposer=proposer, keyring=keyring, this_member=this_member, cluster=cluster
        ),
        this_member=this_member,
        cluster=cluster,
        members=members,
        metadata=health.metadata,
        keyring=keyring,
        node_status=health.report,
        store_refusal=health.store_refusal,
        stopping=asyncio.Event(),
    )


def _standalone_member(config: Config, blobs: NodeStore) -> tuple[ThisMember, ClusterClient, MemberView]:
    this_member = ThisMember(
        config.node.name, config.node.region, state=config.data / "state", blobs=blobs, replicator=None
    )
    return this_member, ClusterClient(this_member, (), None), MemberView(config)


async def _open_views(launch: ProcessSpec, stopping: asyncio.Event) -> StateReader | None:
    """Wait for the state database and open it. The metadata server creates it when it first starts."""
    directory = launch.config.data / "state"
    while files.current(directory) is None:
        log.info("gateway_waiting", extra={"reason": f"no state database in {directory} yet"})
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(STATE_POLL_SECONDS):
                await stopping.wait()
                return None
    commit_counter = launch.open_commit_counter()
    return StateReader(directory, commit_counter.read) if commit_counter else StateReader(directory)


async def _wait_for_any(*events: asyncio.Event) -> None:
    waits = [asyncio.create_task(event.wait()) for event in events]
    await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
    for wait in waits:
        wait.cancel()


async def _cancel(task: asyncio.Task[object]) -> None:
    task.cancel()
    await asyncio.wait([task])


def _limits(config: Config) -> LimitsConfig:
    """Raise the open file limit to its maximum, and fit the connection limits within it.

    Some descriptors are reserved for the files that requests open. The per-client limit keeps its proportion.
    """
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    connections = min(config.limits.connections, max(hard_limit - SPARE_DESCRIPTORS, hard_limit // 2))
    if connections < config.limits.connections:
        log.warning("connection_limit_lowered", extra={"connections": connections, "descriptors": hard_limit})
    per_client = max(1, config.limits.connections_per_client * connections // config.limits.connections)
    return msgspec.structs.replace(config.limits, connections=connections, connections_per_client=per_client)


def main(launch: ProcessSpec) -> None:
    """Run the gateway process. Exit with status 1 if it cannot start."""
    configure_logging(launch.name, launch.config.telemetry)
    try:
        uvloop.run(serve(launch))
    except (TlsConfigError, StoreError, StateRejected, IdentityError, OSError, sqlite3.Error) as error:
        log.critical("gateway_start_failed", extra={"error": type(error).__name__, "reason": str(error)})
        raise SystemExit(1) from error
