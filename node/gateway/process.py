"""The gateway process. A node runs several, which serve its HTTP APIs on inherited sockets."""

from __future__ import annotations

import asyncio
import logging
import os
import resource
import signal
import socket
import ssl
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path

import msgspec

from consensus.db import files
from consensus.db.damage import damage_of
from consensus.errors import StateRejected
from consensus.leases.shared_status import LeaseStatusReader, boot_id, open_shared_status
from consensus.proposer import Proposer
from consensus.state.read.view import ReadTxn, StateReader
from consensus.system import disk, sqlite
from consensus.system.hold import record_loop_delay
from consensus.system.tasks import in_background
from node import network
from node.access import SOCKET_USER, NoAuthentication
from node.api.activity import ClientActivity
from node.api.admin import create_admin_app
from node.api.management.app import ManagementApp, with_management
from node.api.node_health import OK, GatewayStorage, Health
from node.api.oci.app import OciApp, create_app, with_cors
from node.cluster.store_owner import StoreGuard
from node.config.schema import Config, LimitsConfig
from node.features.console import CONSOLE
from node.features.loaded import OPERATIONS
from node.gateway.assembly import Gateway, GatewayInputs, assemble_gateway
from node.gateway.initial_metrics import initialize_metrics
from node.health.checks import Check
from node.health.probing import keep_probing
from node.http.forwarded import TrustedProxies
from node.http.server import HttpServer
from node.load.ipc import share_queue
from node.metadata.consistency import Consistency, StandaloneConsistency, wait_until_caught_up
from node.metadata.lease_reads import LeaseReader
from node.metadata.rpc import MetadataClient
from node.metadata.state_health import probe_state
from node.metadata.stored_state import DataDirectoryState
from node.metadata.watch import REQUEST_INTERVAL_SECONDS, StateWatch
from node.pki.reloading import Reloading
from node.pki.tls import TlsConfigError, load_tls_context
from node.runtime import event_loop, malloc
from node.runtime.alarm import client_refusal
from node.runtime.identity import IdentityError, NodeIdentity
from node.runtime.launch import ACTIVITY_FILE, NICENESS, UPLOADS_SOCKET, ProcessSpec
from node.runtime.service import unless_stopped
from node.runtime.signals import SUPERSEDED_SIGNAL
from node.storage.base import NodeStore
from node.storage.disk_probe import DiskProbe
from node.storage.factory import apply_store_limits, open_store, open_uploads, start_redirects
from node.storage.probe import StoreProbe
from node.telemetry.audit import open_auditor
from node.telemetry.heartbeat import start_heartbeat
from node.telemetry.logs import configure_logging
from node.telemetry.requests import PeerObserver, RequestObserver
from node.telemetry.tracing import export_spans
from replication.stores import StoreError

ADMIN_LIMITS = LimitsConfig(
    connections=256, url_bytes=1024, header_bytes=16384, header_count=64, body_stall_seconds=10.0
)
SOCKET_LIMITS = LimitsConfig(connections=512)
ADMIN_DRAIN_SECONDS = 2.0
REPAIR_POLL_SECONDS = 0.25
SPARE_DESCRIPTORS = 1024  # File descriptors reserved for blobs, uploads and other files.

log = logging.getLogger("node.gateway")


async def serve(launch: ProcessSpec) -> None:
    """Serve until SIGTERM, or until SUPERSEDED_SIGNAL signals that new gateways have taken over. Then drain.

    Raises:
        TlsConfigError, StoreError, StateRejected, IdentityError, OSError, sqlite.Error: the gateway could not start.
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

        def on_beat(delay_seconds: float) -> None:
            record_loop_delay(delay_seconds)
            health.load.publish(launch.number, delay_seconds)

        start_heartbeat("gateway", stopping, drain_seconds=config.supervisor.drain_seconds, on_beat=on_beat)
        admin = HttpServer(create_admin_app(health), ADMIN_LIMITS)
        await admin.start(socket.socket(fileno=launch.admin_descriptor))
        stack.push_async_callback(admin.drain, ADMIN_DRAIN_SECONDS)
        launch.report_started()
        disk_check = keep_probing(health.table, Check.DISK, DiskProbe(config, launch.open_fault_file()))
        await stack.enter_async_context(in_background(disk_check))

        state_check = keep_probing(health.table, Check.STATE, partial(probe_state, config))
        await stack.enter_async_context(in_background(state_check))
        stack.enter_context(export_spans(launch.name, config))
        observer = RequestObserver(launch.name, config.telemetry)
        stack.callback(observer.close)
        inputs = await _open_inputs(launch, health, observer, stack, stopping)
        if inputs is None:
            return
        gateway = await assemble_gateway(inputs, stack)
        if config.is_member:  # Otherwise the first push would wait for the other regions once more.
            await stack.enter_async_context(in_background(inputs.proposer.open_session()))
        can_replay_log = disk.has_room(config.data, files.INDEX_ROOM_BYTES)
        if not config.is_member and can_replay_log:
            await unless_stopped(wait_until_caught_up(inputs.watch), stopping)
        upload_queue = gateway.services.registry.upload_queue
        await stack.enter_async_context(share_queue(upload_queue, Path(launch.runtime, UPLOADS_SOCKET), launch.number))
        servers = await _start_servers(gateway, observer, tls, stack)

        await stack.enter_async_context(in_background(malloc.trim_periodically()))
        malloc.freeze_startup_objects()
        health.registry = OK
        launch.report_ready()
        log.info("gateway_serving")

        await unless_stopped(superseded.wait(), stopping)
        if superseded.is_set():
            admin.stop_accepting()  # This gateway's status no longer represents the node.
        else:
            health.registry = "draining"
        gateway.services.stop_streams()
        drains = asyncio.gather(*(http_server.drain(config.supervisor.drain_seconds) for http_server in servers))
        if not superseded.is_set():  # This runs after the drains have begun, so each refusal closes its connection.
            asyncio.get_running_loop().call_soon(upload_queue.stop_holding)
        clean = await drains
        log.info("gateway_stopped", extra={"clean": all(clean)})


async def _start_servers(
    gateway: Gateway, observer: RequestObserver, tls: Reloading[ssl.SSLContext] | None, stack: AsyncExitStack
) -> list[HttpServer]:
    """Start serving the registry address, the node's Unix socket and, on a member, the peer API."""
    launch = gateway.inputs.launch
    config = launch.config
    cluster = gateway.inputs.cluster
    redirect_url = await start_redirects(config, gateway.inputs.blobs, gateway.inputs.health.table, stack)
    oci_app = create_app(
        gateway.services.registry,
        config=config,
        access_control=gateway.access_control,
        observe=observer,
        upload_proxy=cluster.upload_proxy if cluster else None,
        redirect_url=redirect_url,
        health=gateway.probe,
    )

    tracked = ClientActivity(oci_app, oci_app.fast_path, Path(launch.runtime, ACTIVITY_FILE))
    app = with_cors(tracked, config.http.cors_origins)
    for hook in gateway.hooks:
        if hook.client_middleware:
            app = hook.client_middleware(app)
    app = with_management(app, ManagementApp(gateway.services, OPERATIONS, observer))
    app = CONSOLE.mount(app, config, observer)
    public_server = HttpServer(app, _limits(config), tls=tls, fast_path=tracked, proxies=TrustedProxies(config.http))
    await public_server.start(socket.socket(fileno=launch.registry_descriptor))

    trusted_api = ManagementApp(gateway.services, OPERATIONS, observer, trusted=True)
    socket_server = HttpServer(with_management(_socket_registry(gateway, observer), trusted_api), SOCKET_LIMITS)
    await socket_server.start(socket.socket(fileno=launch.api_descriptor))
    if cluster is None:
        return [public_server, socket_server]

    from node.gateway.peer_api import serve_peer_api

    peer_server = await serve_peer_api(gateway, cluster, PeerObserver(observer), trusted_api)
    return [public_server, socket_server, peer_server]


def _socket_registry(gateway: Gateway, observer: RequestObserver) -> OciApp:
    """Create the OCI API for imports and exports through the Unix socket. None of its URLs leads to another address."""
    config = gateway.inputs.launch.config
    http = msgspec.structs.replace(config.http, external_url="")
    return create_app(
        gateway.services.registry,
        config=msgspec.structs.replace(config, http=http),
        access_control=replace(gateway.access_control, authenticator=NoAuthentication(SOCKET_USER), issue_token=None),
        observe=observer,
    )


async def _open_inputs(
    launch: ProcessSpec, health: Health, observer: RequestObserver, stack: AsyncExitStack, stopping: asyncio.Event
) -> GatewayInputs | None:
    """Open the stores, the state and the connections. Return None if the process is stopped before the state exists."""
    config = launch.config
    identity = NodeIdentity.from_config(config)
    blobs = await _open_guarded_store(health, identity, stack)
    uploads = open_uploads(launch, blobs)

    watch = StateWatch(health.metadata, config.data / "state", REQUEST_INTERVAL_SECONDS)
    stack.push_async_callback(watch.aclose)
    state = await _open_state(launch, watch, stopping)
    if state is None:
        return None
    stack.callback(state.close)
    health.storage = GatewayStorage(state, uploads)

    cluster = None
    consistency: Consistency
    if config.is_member:
        from node.gateway.cluster_wiring import connect  # Only cluster members load the peer client.

        cluster = await connect(launch, identity, blobs, stack, metadata=health.metadata)
        health.replicator = cluster.replicator.status
        stored_state = DataDirectoryState(config.data)
        stack.push_async_callback(stored_state.close)
        lease_reader = _create_lease_reader(launch, state, health.metadata, observer, stored_state)
        stack.push_async_callback(lease_reader.close)
        consistency = lease_reader
    else:
        consistency = StandaloneConsistency(state)
        stale_seconds = config.registry.max_staleness_seconds
        marking = consistency.mark_stale_until_caught_up(watch, config.data / "wal", stale_seconds)
        await stack.enter_async_context(in_background(marking))

    return GatewayInputs(
        launch=launch,
        identity=identity,
        health=health,
        state=state,
        watch=watch,
        consistency=consistency,
        proposer=Proposer(health.metadata, f"{config.node.name}/{launch.name}"),
        blobs=blobs,
        uploads=uploads,
        cluster=cluster,
        audit=stack.enter_context(open_auditor(config, launch.name)),
    )


def _create_lease_reader(
    launch: ProcessSpec,
    state: StateReader,
    metadata: MetadataClient,
    observer: RequestObserver,
    stored_state: DataDirectoryState,
) -> LeaseReader[ReadTxn]:
    lease_status = LeaseStatusReader(open_shared_status(launch.lease_status_descriptor), boot_id())
    return LeaseReader(
        state,
        lease_status.read,
        metadata.sync,
        stale_seconds=launch.config.registry.max_staleness_seconds,
        observe=observer.record_read,
        halted=partial(client_refusal, launch.config.data),
        stored_state=stored_state,
    )


async def _open_guarded_store(health: Health, identity: NodeIdentity, stack: AsyncExitStack) -> NodeStore:
    """Open the blob store, and keep checking that it works and is this cluster's. A foreign one refuses requests."""
    faults = health.launch.open_fault_file()
    blobs = await open_store(health.launch.config, identity, stack, faults, for_gateway=True)
    guard = StoreGuard(health.launch.config, blobs)
    await guard.inspect()
    await stack.enter_async_context(in_background(guard.watch()))
    health.store_guard = guard

    probe = StoreProbe(blobs, guard.refusal)
    stack.push_async_callback(probe.close)
    await stack.enter_async_context(in_background(keep_probing(health.table, Check.STORE, probe)))
    return blobs


async def _open_state(launch: ProcessSpec, watch: StateWatch, stopping: asyncio.Event) -> StateReader | None:
    """Wait for the state database and open it. The metadata server creates it when it first starts."""
    directory = launch.config.data / "state"
    if launch.config.is_member and not await unless_stopped(_until_not_damaged(directory), stopping):
        return None
    if files.current(directory) is None:
        log.info("gateway_waiting", extra={"reason": f"no state database in {directory} yet"})
        if not await unless_stopped(watch.until_state_exists(), stopping):
            return None

    commit_counter = launch.open_commit_counter()
    return StateReader(directory, commit_counter.read) if commit_counter else StateReader(directory)


async def _until_not_damaged(directory: Path) -> None:
    """Wait while a member's database is too damaged to be opened. Its metadata server replaces it."""
    while True:
        try:
            StateReader(directory).close()
        except (StateRejected, sqlite.Error) as error:
            if damage_of(error):
                await asyncio.sleep(REPAIR_POLL_SECONDS)
                continue
        return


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
    os.nice(NICENESS)
    configure_logging(launch.name, launch.config.telemetry)
    network.configure(launch.config.outbound)
    try:
        event_loop.run(serve(launch))
    except (TlsConfigError, StoreError, StateRejected, IdentityError, OSError, sqlite.Error) as error:
        log.critical("gateway_start_failed", extra={"error": type(error).__name__, "reason": str(error)})
        raise SystemExit(1) from error
