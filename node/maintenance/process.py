"""The entry point of the maintenance process, which runs a node's background jobs and the leader's controllers.

No request waits for this process, so it runs at a lower priority than those that serve clients. However it exits, it
resumes from what is in the log and the store.
"""

from __future__ import annotations

import asyncio
import logging
import os
import shutil
import signal
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import uvloop

from consensus.errors import LogUnavailable
from consensus.state.cluster import get_membership
from node.cluster.client import ClusterClient
from node.cluster.inventory_db import inventory_file
from node.cluster.membership import MemberView, open_member_view
from node.cluster.store_owner import StoreGuard
from node.cluster.this_member import ThisMember
from node.config.schema import Config
from node.features.loaded import CONTROLLERS, KIND_CATALOG
from node.features.operations.regions.controller import hand_over
from node.maintenance.certificate_expiry import report_certificate_expiry
from node.maintenance.clock_skew import ClockSkewCheck
from node.maintenance.upload_purge import run_upload_purge, run_with_restarts
from node.management.controllers import create_context, run_controllers
from node.metadata.background_reads import BackgroundReader, run_with_reader
from node.metadata.rpc import MetadataClient
from node.metadata.watch import StateWatch
from node.replicator.rpc import ReplicatorClient
from node.runtime.identity import IdentityError, NodeIdentity
from node.runtime.launch import SCRATCH_DIRECTORY, ProcessSpec
from node.runtime.majority_time import MajorityTimeFile
from node.storage.base import NodeStore
from node.storage.factory import open_store, open_uploads, wait_until_initialized
from node.storage.filesystem import FilesystemStore
from node.telemetry.audit import open_auditor
from node.telemetry.logs import configure_logging
from node.telemetry.tracing import export_spans
from replication.stores import StoreError, UploadStore

if TYPE_CHECKING:
    from replication.peers.client import PeerClient

NICENESS = 5  # Added to the node's niceness. Not higher, because the process holds directory locks that pushes need.
HAND_OVER_SECONDS = 3.0  # The pause between checks whether a member leads without a store.

Work = Callable[[], Awaitable[None]]

log = logging.getLogger("node.maintenance")


async def serve(launch: ProcessSpec) -> None:
    """Run the maintenance jobs until SIGTERM.

    Raises:
        StoreError: the store cannot be opened.
        IdentityError: the node's identity cannot be used.
        OSError: a system call failed during start-up.
    """
    stopping = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopping.set)
    config = launch.config
    identity = NodeIdentity.from_config(config)
    if not await wait_until_initialized(config, stopping):
        return
    await asyncio.to_thread(shutil.rmtree, config.data / SCRATCH_DIRECTORY, ignore_errors=True)  # Left by a crash.
    async with AsyncExitStack() as stack:
        stack.enter_context(export_spans(launch.name, config))
        blobs = await open_store(config, identity, stack)
        uploads = await asyncio.to_thread(open_uploads, launch, blobs)
        metadata = MetadataClient(launch.metadata_socket)
        stack.push_async_callback(metadata.close)
        work: dict[str, Work] = {"upload purge": partial(run_upload_purge, uploads, config)}
        work["certificate expiry"] = partial(report_certificate_expiry, config.listen)
        guard = StoreGuard(config, blobs)
        node_jobs, store_jobs = _metadata_jobs(launch, blobs, uploads, metadata, stack, guard=guard)
        work["store maintenance"] = partial(_run_while_owned, config, blobs, guard, store_jobs, stopping)
        await _start_jobs(work | node_jobs, stack)
        launch.report_ready()
        await stopping.wait()
    log.info("maintenance_stopped")


async def _run_while_owned(
    config: Config, blobs: NodeStore, guard: StoreGuard, jobs: dict[str, Work], stopping: asyncio.Event
) -> None:
    """Run the jobs that need the store whenever it belongs to this cluster."""
    while await guard.wait(stopping, guard.report):
        async with AsyncExitStack() as stack:
            await _start_jobs(jobs, stack)
            stack.callback(_start_store_maintenance(config, blobs))
            log.info("maintenance_started")
            await guard.hold()


async def avoid_leading_without_store(
    guard: StoreGuard, cluster: ClusterClient, metadata: MetadataClient, read: BackgroundReader
) -> None:
    """Hand the leadership over whenever this member may not use its store, because it then runs no controllers."""
    member = cluster.this_member.member
    while True:
        await asyncio.sleep(HAND_OVER_SECONDS)
        with suppress(LogUnavailable):
            if guard.refusal() and (await metadata.status()).leader == member:
                membership = await read(get_membership)
                voters = membership.voters if membership else ()
                successors = [voter.name for voter in voters if voter.name != member and not voter.leaving]
                await hand_over(cluster, metadata, successors)


async def _start_jobs(jobs: dict[str, Work], stack: AsyncExitStack) -> None:
    for purpose, job in jobs.items():
        await stack.enter_async_context(_in_background(run_with_restarts(job, purpose)))


def _metadata_jobs(
    launch: ProcessSpec,
    blobs: NodeStore,
    uploads: UploadStore,
    metadata: MetadataClient,
    stack: AsyncExitStack,
    *,
    guard: StoreGuard,
) -> tuple[dict[str, Work], dict[str, Work]]:
    """Return the jobs that start at once and those that need the store, keyed by the purpose that is shown in logs."""
    config = launch.config
    state = launch.config.data / "state"
    others = open_member_view(config, stack)
    peers, replicator = _open_clients(launch, others, stack)
    this_member = ThisMember(
        config.node.name, config.node.region, state=state, blobs=blobs, replicator=replicator, others=others
    )
    cluster = ClusterClient(this_member, others, peers)
    clocks = ClockSkewCheck(peers, others)
    audit = stack.enter_context(open_auditor(config, launch.name))
    state_watch = StateWatch(metadata, state)
    stack.push_async_callback(state_watch.aclose)

    async def control(read: BackgroundReader) -> None:
        context = create_context(
            config,
            read=read,
            metadata=metadata,
            state_watch=state_watch,
            cluster=cluster,
            blobs=blobs,
            uploads=uploads,
            is_clock_in_sync=clocks.is_in_sync,
            started_ms=launch.started_ms,
            inventory=inventory_file(config, launch.incarnation) if config.cluster.members else None,
            kinds=KIND_CATALOG,
            audit=audit,
        )
        await run_controllers(CONTROLLERS, replace(context, store_guard=guard))

    jobs: dict[str, Work] = {}
    store_jobs: dict[str, Work] = {
        "controllers": partial(run_with_reader, state, control, "controllers"),
    }
    if config.cluster.members:
        jobs["clock comparison"] = partial(clocks.publish_majority_time, MajorityTimeFile(Path(launch.runtime)))
        avoid_leading = partial(avoid_leading_without_store, guard, cluster, metadata)
        jobs["leadership check"] = partial(run_with_reader, state, avoid_leading, "leadership check")
    return jobs, store_jobs


def _open_clients(
    launch: ProcessSpec, others: MemberView, stack: AsyncExitStack
) -> tuple[PeerClient | None, ReplicatorClient | None]:
    """Open the clients of the other members and of the replicator. A standalone node has neither."""
    if not launch.config.cluster.members:
        return None, None
    from node.cluster.peer_client import create_peer_client  # Only cluster members load the peer client.

    peers = create_peer_client(launch.config, others)
    stack.push_async_callback(peers.close)
    # Residency enforcement learns the regions of the other members from the replicator.
    replicator = ReplicatorClient(launch.replicator_socket)
    stack.push_async_callback(replicator.close)
    return peers, replicator


def _start_store_maintenance(config: Config, blobs: NodeStore) -> Callable[[], None]:
    """Start cleaning up the bucket, and return a function that stops it."""
    if isinstance(blobs, FilesystemStore):
        return lambda: None
    from node.storage.s3.cleanup import MIN_AGE_SECONDS, BucketCleanup, run_cleanup_loop
    from node.storage.s3.store import S3Store

    assert isinstance(blobs, S3Store)
    cleanup = BucketCleanup(blobs.s3, max(MIN_AGE_SECONDS, 2 * config.limits.upload_idle_seconds))
    cleanup_future = blobs.s3.submit(run_cleanup_loop(cleanup, blobs.lease))

    def stop() -> None:
        cleanup_future.cancel()

    return stop


@asynccontextmanager
async def _in_background(work: Awaitable[None]) -> AsyncIterator[None]:
    task = asyncio.ensure_future(work)
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait([task])


def main(launch: ProcessSpec) -> None:
    """Run the maintenance process."""
    os.nice(NICENESS)
    configure_logging(launch.name, launch.config.telemetry)
    try:
        uvloop.run(serve(launch))
    except (StoreError, IdentityError, OSError) as error:
        log.critical("maintenance_start_failed", extra={"error": type(error).__name__, "reason": str(error)})
        raise SystemExit(1) from error
