"""The entry point of the replicator process, and the wiring of its components.

The replicator fetches the blobs that gateways request over its socket, the blobs that the policy requires, and the
blobs that the store has lost. It also runs inventory gossip.

The process owns the node's blob downloads and their connections, and keeps connections to every other member
open. However the process ends, partial downloads stay on disk and are resumed by the next request.
"""

import asyncio
import logging
import math
import os
import signal
import sys
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, aclosing, asynccontextmanager
from functools import partial
from pathlib import Path

import msgspec

from consensus.system import clock
from node import network
from node.cluster.membership import open_member_view
from node.cluster.peer_client import create_peer_client
from node.cluster.store_listing import StoreListing
from node.cluster.store_owner import StoreGuard
from node.metadata.background_reads import ReaderPool, background_reader
from node.metadata.jobs import run_with_restarts
from node.metadata.rpc import MetadataClient
from node.metadata.watch import StateWatch
from node.replicator.eviction import CacheEvictor
from node.replicator.gossip import run_gossip
from node.replicator.incoming import IncomingRecorder
from node.replicator.locations import BlobLocations, check_residency, create_delta_context, may_be_needed
from node.replicator.policy import PolicyController
from node.replicator.prefetch import Prefetcher
from node.replicator.repair import Repairer
from node.replicator.rpc import BlobRead, ReplicatorService
from node.runtime import event_loop, malloc
from node.runtime.disk_space import SpaceLimit
from node.runtime.identity import IdentityError, NodeIdentity
from node.runtime.ipc_calls import serve_calls
from node.runtime.launch import NICENESS, ProcessSpec
from node.runtime.service import background, unless_stopped
from node.storage.base import NodeStore
from node.storage.downloads import DOWNLOADS_DIRECTORY, FOLLOWED_UPLOADS_DIRECTORY, FilesystemDownloads
from node.storage.factory import open_store, wait_until_initialized
from node.storage.filesystem import FilesystemStore
from node.storage.uploads import FilesystemUploads
from node.telemetry import metrics
from node.telemetry.heartbeat import start_heartbeat
from node.telemetry.logs import configure_logging
from node.telemetry.tracing import export_spans
from replication.copies.follower import UploadFollower
from replication.fetch.fetcher import Fetcher
from replication.fetch.outcomes import TransferRecord
from replication.fetch.ratelimit import BandwidthLimiter
from replication.peers.client import PeerClient
from replication.reports import MemberReport, ReplicatorReport
from replication.stores import DownloadStore, StoreError
from replication.timing import SCAN_SECONDS, TICK_SECONDS

IDLE_SECONDS = 3600.0  # A partial download that has been unused for this long is removed.

log = logging.getLogger("node.replicator")


@asynccontextmanager
async def run_replicator(
    spec: ProcessSpec, blobs: NodeStore, on_failure: Callable[[], None] = lambda: None
) -> AsyncIterator[Fetcher]:
    """Run the replicator for the duration of the block, and yield its fetcher. Raises StoreError and OSError.

    If a background task fails, the failure is logged and `on_failure` is called.
    """
    config = spec.config
    region = config.node.region
    state_dir = config.data / "state"
    async with AsyncExitStack() as stack:
        peers = create_peer_client(config, open_member_view(config, stack))
        stack.push_async_callback(peers.close)
        readers = ReaderPool(state_dir)
        stack.callback(readers.close_idle)
        uploads, downloads = await asyncio.to_thread(_open_staging, spec, blobs, readers)
        metadata = MetadataClient(spec.metadata_socket)
        stack.push_async_callback(metadata.close)
        watch = await stack.enter_async_context(aclosing(StateWatch(metadata, state_dir)))
        listing = StoreListing(blobs)
        locations = BlobLocations(blobs.store_id, readers)
        gossip = run_gossip(spec, blobs, peers, locations, listing=listing, watch=watch)
        await stack.enter_async_context(background(gossip, on_failure))

        limiter = BandwidthLimiter(region, peers.region_of, peers.link_of)
        prefetcher = await asyncio.to_thread(Prefetcher, region, config.data / "pull-model", blobs)
        stack.push_async_callback(prefetcher.save)
        rules = PolicyController(config, blobs, limiter, prefetcher, metadata.status)
        listing.on_renewed = rules.advance_rescan
        await rules.load_limits()
        repairer = Repairer(region, blobs, listing, locations)
        evictor = None
        if isinstance(blobs, FilesystemStore):
            evictor = CacheEvictor(
                region,
                listing,
                blobs,
                peers,
                config,
                get_status=metadata.status,
                on_required_evicted=rules.request_rescan,
            )
        incoming = IncomingRecorder(config.data, region, peers.region_of)
        stack.push_async_callback(incoming.close)

        fetcher = Fetcher(
            peers,
            blobs,
            downloads,
            observe=partial(_observe, incoming),
            cache_index=locations,
            work_sources=(rules, repairer),
            limiter=limiter,
            max_stripes=peers.max_stripes,
            batch_source=peers,
            is_wanted=partial(may_be_needed, readers, config.data),
            delta=create_delta_context(region, readers, peers, blobs, limiter),
        )
        await stack.enter_async_context(fetcher)
        follower = UploadFollower(peers, limiter, uploads, blobs, fetcher.delay_until)
        stack.push_async_callback(follower.close)

        planning = rules.run(fetcher.start_background, watch)
        repairs = _repair_and_evict(state_dir, watch, fetcher, repairer, evictor)
        cleaning = _maintenance_loop(fetcher, downloads, follower)
        for work in (peers.keep_warm(), incoming.run(), cleaning, planning, repairs):
            await stack.enter_async_context(background(work, on_failure))

        service = ReplicatorService(
            fetcher,
            follower,
            partial(_build_report, fetcher, peers, rules, repairer),
            partial(_record_reads, prefetcher, evictor, incoming),
            prefetcher.pull_stats,
            lambda sequence: locations.advertised.until_changed(sequence),  # noqa: PLW0108  The index is replaced.
        )
        await stack.enter_async_context(serve_calls(service, spec.replicator_socket))
        yield fetcher


async def _repair_and_evict(
    state_dir: Path, watch: StateWatch, fetcher: Fetcher, repairer: Repairer, evictor: CacheEvictor | None
) -> None:
    await watch.until_state_exists()
    with background_reader(state_dir) as read_local:
        async with asyncio.TaskGroup() as group:
            if evictor:
                group.create_task(run_with_restarts("cache-eviction", partial(evictor.run, read_local)))
            await watch.until_caught_up()  # After a rejoin, an earlier state does not record this store's blobs.
            await run_with_restarts("blob-repair", partial(repairer.run, fetcher.start_background, read_local))


def _open_staging(
    spec: ProcessSpec, blobs: NodeStore, readers: ReaderPool
) -> tuple[FilesystemUploads, FilesystemDownloads]:
    """Open the directories for followed uploads and for partial downloads. Blocks."""
    config = spec.config
    followed_dir = spec.config.data / FOLLOWED_UPLOADS_DIRECTORY
    uploads = FilesystemUploads.open(followed_dir, blobs, incarnation=spec.incarnation)
    push_room_bytes = SpaceLimit.CACHING.bytes_for(config) - SpaceLimit.UPLOADS.bytes_for(config)
    downloads = FilesystemDownloads(
        config.data / DOWNLOADS_DIRECTORY,
        blobs,
        incarnation=spec.incarnation,
        uploads=followed_dir,
        check_allowed=partial(check_residency, config.node.region, readers),
        push_room_bytes=push_room_bytes if blobs.stores_locally else 0,
    )
    return uploads, downloads


def _observe(incoming: IncomingRecorder, record: TransferRecord) -> None:
    metrics.observe_transfer(record)
    incoming.record_transfer(record)


def _build_report(fetcher: Fetcher, peers: PeerClient, rules: PolicyController, repairer: Repairer) -> ReplicatorReport:
    members = []
    for identity in peers.directory.last_known.values():
        seconds = peers.request_seconds(identity.store_id)
        member = MemberReport(
            member=identity.member,
            region=identity.region,
            store=identity.store_id,
            round_trip_seconds=seconds if math.isfinite(seconds) else None,
            network_round_trip_seconds=peers.network_rtt_seconds(identity.member),
        )
        members.append(member)
    return msgspec.structs.replace(fetcher.report(os.getpid(), members), backlog=rules.report, repair=repairer.report)


async def _record_reads(
    prefetcher: Prefetcher, evictor: CacheEvictor | None, incoming: IncomingRecorder, reads: Sequence[BlobRead]
) -> None:
    digests = [digest for _, digest in reads]
    incoming.record_reads(digests)
    prefetcher.record_reads(reads)
    if evictor:
        await evictor.record_reads(digests)


async def _maintenance_loop(fetcher: Fetcher, downloads: DownloadStore, follower: UploadFollower) -> None:
    """Start queued transfers, update metrics, and remove expired downloads and uploads, until cancelled."""
    cleaned_at = float("-inf")
    misses = 0
    while True:
        fetcher.start_background()

        previous_misses = misses
        misses = fetcher.sample()
        metrics.MISSES.inc(misses - previous_misses)
        metrics.FETCHES_IN_PROGRESS.set(fetcher.status.transfers)

        if clock.monotonic() - cleaned_at >= SCAN_SECONDS:
            cleaned_at = clock.monotonic()
            try:
                removed = await downloads.remove_expired(IDLE_SECONDS)
                removed += await follower.remove_expired()
                if removed:
                    log.info("downloads_expired", extra={"downloads": removed})
            except StoreError as error:
                log.warning("maintenance_failed", extra={"reason": str(error)})
        await asyncio.sleep(TICK_SECONDS)


async def serve(spec: ProcessSpec) -> None:
    """Run until SIGTERM, or until a background task fails. Raises StoreError, IdentityError and OSError."""
    stopping = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopping.set)
    start_heartbeat("replicator", stopping)
    config = spec.config
    identity = NodeIdentity.from_config(config)
    if not await wait_until_initialized(config, stopping):
        return
    async with AsyncExitStack() as stack:
        stack.enter_context(export_spans(spec.name, config))
        blobs = await open_store(config, identity, stack, spec.open_fault_file())
        if not await unless_stopped(_wait_for_store(spec, blobs), stopping):
            return
        await stack.enter_async_context(run_replicator(spec, blobs, partial(_report_and_stop, spec, stopping)))
        malloc.freeze_startup_objects()
        spec.report_ready()
        log.info("replicator_serving")
        await stopping.wait()
    log.info("replicator_stopped")


def _report_and_stop(spec: ProcessSpec, stopping: asyncio.Event) -> None:
    """Send the supervisor the exception that is being handled, and stop the process."""
    if error := sys.exception():
        spec.report_failure(error)
    stopping.set()


async def _wait_for_store(spec: ProcessSpec, blobs: NodeStore) -> None:
    metadata = MetadataClient(spec.metadata_socket)
    try:
        async with aclosing(StateWatch(metadata, spec.config.data / "state")) as watch:
            guard = StoreGuard(spec.config, blobs)
            await run_with_restarts("store-owner", partial(guard.wait, watch))
    finally:
        await metadata.close()


def main(spec: ProcessSpec) -> None:
    """Run the replicator process, and exit with status 1 if it cannot start."""
    os.nice(NICENESS)
    malloc.use_one_arena()
    configure_logging(spec.name, spec.config.telemetry)
    network.configure(spec.config.outbound)
    try:
        event_loop.run(serve(spec))
    except (StoreError, IdentityError, OSError) as error:
        log.critical("replicator_start_failed", extra={"error": type(error).__name__, "reason": str(error)})
        raise SystemExit(1) from error
