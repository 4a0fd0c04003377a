"""The entry point of the maintenance process, which runs a node's controllers.

No request waits for this process, so it runs at a lower priority than those that serve clients. However it exits, it
resumes from what is in the log and the store.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
import shutil
import signal
from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from consensus.errors import StateRejected
from consensus.system import sqlite
from consensus.system.locks import locked_directory
from consensus.system.tasks import task_group
from node import network
from node.cluster.client import ClusterClient
from node.cluster.inventory_db import inventory_file
from node.cluster.membership import MemberView, open_member_view
from node.cluster.this_member import ThisMember
from node.config.schema import Config
from node.features.loaded import CONTROLLERS, KIND_CATALOG
from node.health.checks import Check
from node.health.probing import INTERVAL_SECONDS
from node.load.check import LoadCheck
from node.maintenance.bucket_cleanup import clean_up_bucket
from node.maintenance.certificate_expiry import report_certificate_expiry
from node.maintenance.clock_skew import ClockSkewCheck
from node.maintenance.state_integrity import check_state_periodically
from node.maintenance.time_gaps import TimeGapCheck
from node.maintenance.upload_purge import run_upload_purge
from node.management.controllers import Controller, ControllerContext, create_context, run_controllers
from node.metadata.background_reads import background_reader
from node.metadata.jobs import jobs_outcome, run_with_restarts
from node.metadata.rpc import MetadataClient
from node.metadata.watch import StateWatch
from node.replicator.rpc import ReplicatorClient
from node.runtime import event_loop, malloc
from node.runtime.identity import IdentityError, NodeIdentity
from node.runtime.launch import LOAD_FILE, NICENESS, SCRATCH_DIRECTORY, ProcessSpec
from node.runtime.majority_time import MajorityTimeFile
from node.runtime.service import unless_stopped
from node.storage.base import NodeStore
from node.storage.factory import open_store, open_uploads, wait_until_initialized
from node.telemetry.audit import open_auditor
from node.telemetry.heartbeat import start_heartbeat
from node.telemetry.logs import configure_logging
from node.telemetry.tracing import export_spans
from replication.stores import StoreError

if TYPE_CHECKING:
    from replication.peers.client import PeerClient

# Not higher, because the process holds directory locks that pushes need.
MAINTENANCE_NICENESS = NICENESS + 5


log = logging.getLogger("node.maintenance")


async def serve(launch: ProcessSpec) -> None:
    """Run the controllers until SIGTERM.

    Raises:
        StoreError: the store cannot be opened.
        IdentityError: the node's identity cannot be used.
        OSError: a system call failed during start-up.
    """
    stopping = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopping.set)
    start_heartbeat("maintenance", stopping)
    config = launch.config
    identity = NodeIdentity.from_config(config)
    if not await wait_until_initialized(config, stopping):
        return

    await asyncio.to_thread(empty_scratch, config.data / SCRATCH_DIRECTORY)
    async with AsyncExitStack() as stack:
        stack.enter_context(export_spans(launch.name, config))
        blobs = await open_store(config, identity, stack, launch.open_fault_file())
        others = open_member_view(config, stack)
        peers = _open_peer_client(config, others, stack)
        cluster = ClusterClient(_open_this_member(launch, blobs, stack), others, peers)
        gaps = TimeGapCheck(config.data, _read_log_time_ms(cluster.this_member))
        clocks = ClockSkewCheck(peers, others.without_edges, gaps.is_trusted)
        context = await _open_context(launch, blobs, cluster, clocks, stack)

        controllers = [*_node_controllers(launch, clocks, gaps), *CONTROLLERS]
        launch.report_ready()
        await unless_stopped(_run_controllers(controllers, context), stopping)
    log.info("maintenance_stopped")


def empty_scratch(scratch: Path) -> None:
    """Remove what a crash has left in the scratch directory. A running command, such as a backup, locks its own."""
    with suppress(OSError):
        scratch.mkdir(exist_ok=True)  # Otherwise a backup that runs as root could create it, and would own it.
        for path in scratch.iterdir():
            with suppress(OSError):
                if path.is_dir():
                    with locked_directory(path):
                        shutil.rmtree(path, ignore_errors=True)
                else:
                    path.unlink()


def _read_log_time_ms(member: ThisMember) -> int:
    """Return the time of the log, which a wrong clock advances only slowly, or 0 if the state cannot be read."""
    try:
        return member.read_blocking(lambda txn: txn.log_time_ms)
    except StateRejected, sqlite.Error, OSError:
        return 0


def _open_peer_client(config: Config, others: MemberView, stack: AsyncExitStack) -> PeerClient | None:
    if not config.is_member:
        return None
    from node.cluster.peer_client import create_peer_client  # Only cluster members load the peer client.

    peers = create_peer_client(config, others)
    stack.push_async_callback(peers.close)
    return peers


def _open_this_member(launch: ProcessSpec, blobs: NodeStore, stack: AsyncExitStack) -> ThisMember:
    config = launch.config
    replicator = None
    if config.is_member:
        replicator = ReplicatorClient(launch.replicator_socket)
        stack.push_async_callback(replicator.close)

    return ThisMember(
        config.node.name,
        config.node.region,
        state=config.data / "state",
        blobs=blobs,
        replicator=replicator,
    )


async def _open_context(
    launch: ProcessSpec, blobs: NodeStore, cluster: ClusterClient, clocks: ClockSkewCheck, stack: AsyncExitStack
) -> ControllerContext:
    config = launch.config
    state_dir = config.data / "state"
    metadata = MetadataClient(launch.metadata_socket)
    stack.push_async_callback(metadata.close)
    load = LoadCheck(Path(launch.runtime, LOAD_FILE), config.node.gateway_count)
    state_watch = StateWatch(metadata, state_dir, is_busy=load.is_busy)
    stack.push_async_callback(state_watch.aclose)

    return create_context(
        config,
        read_local=stack.enter_context(background_reader(state_dir)),
        metadata=metadata,
        state_watch=state_watch,
        cluster=cluster,
        blobs=blobs,
        uploads=await asyncio.to_thread(open_uploads, launch, blobs),
        is_clock_in_sync=clocks.is_in_sync,
        started_ms=launch.started_ms,
        signing_seed=launch.signing_seed,
        inventory=inventory_file(config, launch.incarnation) if config.is_member else None,
        kinds=KIND_CATALOG,
        audit=stack.enter_context(open_auditor(config, launch.name)),
    )


def _node_controllers(launch: ProcessSpec, clocks: ClockSkewCheck, gaps: TimeGapCheck) -> list[Controller]:
    """Return the controllers that belong to no feature."""
    config = launch.config
    is_member = config.is_member
    always = partial(Controller, on_every_member=True, needs_store=False)
    controllers = [
        always("upload-purge", lambda context: run_upload_purge(context.uploads, config)),
        always("state-integrity", lambda _: check_state_periodically(config.data / "state", is_member=is_member)),
        always("certificate-expiry", lambda _: report_certificate_expiry(config.listen)),
        always("trusted-time", lambda _: gaps.keep_saving()),
        always("jobs-check", lambda _: _report_jobs(launch)),
    ]
    if is_member:
        time_file = MajorityTimeFile(Path(launch.runtime))
        controllers.append(always("clock-comparison", lambda _: clocks.publish_majority_time(time_file)))
    if config.bucket:
        controllers.append(Controller("bucket-cleanup", clean_up_bucket, on_every_member=True))
    return controllers


async def _report_jobs(launch: ProcessSpec) -> None:
    """Keep the `jobs` check up to date. It does not expire, because the supervisor reports if this process hangs."""
    table = launch.open_health_table()
    while True:
        table.report(Check.JOBS, jobs_outcome(), valid_seconds=math.inf)
        await asyncio.sleep(INTERVAL_SECONDS)


async def _run_controllers(controllers: Sequence[Controller], context: ControllerContext) -> None:
    with_store = [controller for controller in controllers if controller.needs_store]
    without_store = [controller for controller in controllers if not controller.needs_store]
    async with task_group() as group:
        group.create_task(run_controllers(without_store, context))
        await run_with_restarts("store-owner", partial(_run_while_owned, with_store, context))


async def _run_while_owned(controllers: Sequence[Controller], context: ControllerContext) -> None:
    """Run controllers whenever the store belongs to this cluster."""
    guard = context.store_guard
    while True:
        await guard.wait(context.state_watch, guard.report)
        async with task_group() as group:
            running = group.create_task(run_controllers(controllers, context))
            log.info("maintenance_started")
            await guard.hold(context.state_watch)
            running.cancel()


def main(launch: ProcessSpec) -> None:
    """Run the maintenance process."""
    os.nice(MAINTENANCE_NICENESS)
    malloc.use_one_arena()
    configure_logging(launch.name, launch.config.telemetry)
    network.configure(launch.config.outbound)
    try:
        event_loop.run(serve(launch))
    except (StoreError, IdentityError, OSError) as error:
        log.critical("maintenance_start_failed", extra={"error": type(error).__name__, "reason": str(error)})
        raise SystemExit(1) from error
