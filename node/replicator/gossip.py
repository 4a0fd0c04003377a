"""Inventory gossip: advertises this node's cached blobs, and follows those of the others with long polls.

An error here can hide some cached copies, but never fails a transfer. It is logged, and the operation is retried.
"""

import asyncio
import logging
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

from consensus.errors import StateRejected
from consensus.model.names import Digest, StoreId
from consensus.state.read.view import ReadTxn
from consensus.system import clock, sqlite
from consensus.system.backoff import Backoff
from node import pace
from node.cluster.inventory_db import Inventory, InventoryReader, inventory_file
from node.cluster.store_listing import PREFIX_BYTES, Shard, StoreListing
from node.metadata.background_reads import LocalReader, background_reader, throttle
from node.metadata.jobs import run_with_restarts
from node.metadata.watch import MEMBERSHIP, StateWatch
from node.replicator.locations import BlobLocations
from node.runtime import threads
from node.runtime.launch import ProcessSpec
from node.storage.base import NodeStore
from node.telemetry import metrics
from replication.peers.client import PeerClient
from replication.peers.directory import PeerDirectory, PeerError, PeerProtocolError, PeerUnreachable
from replication.peers.inventory import INVENTORY_PATH, LONG_POLL_SECONDS, CacheIndex, InventoryPage
from replication.peers.messages import PeerRequest
from replication.stores import StoreError
from replication.timing import TICK_SECONDS, UPDATE_SECONDS

POLLS_PER_INTERVAL = 2  # With more peers than this, each is polled less often, so a node's request rate stays the same.
MAX_BACKOFF_SECONDS = 8.0  # The longest backoff for a member that is unreachable or sends invalid pages.
RESPONSE_TIMEOUT_SECONDS = LONG_POLL_SECONDS + 3.0

SCAN_INTERVAL_SECONDS = 30.0  # The minimum time between two scans of the store.
SHARDS_PER_STEP = 8

log = logging.getLogger(__name__)


async def run_gossip(
    spec: ProcessSpec,
    blobs: NodeStore,
    peers: PeerClient,
    locations: BlobLocations,
    *,
    listing: StoreListing,
    watch: StateWatch,
) -> None:
    """Open the inventory for `locations`, and then scan the local store and poll the other members until cancelled."""
    tasks: dict[str, asyncio.Task[None]] = {}

    async def follow_membership() -> None:
        async for _ in watch.subscribe(MEMBERSHIP):
            members = set(peers.directory.members)
            for name in tasks.keys() - members:
                tasks.pop(name).cancel()
            for name in sorted(members - tasks.keys()):
                tasks[name] = group.create_task(index.poll_member(name, peers))

    with ThreadPoolExecutor(1, thread_name_prefix="inventory") as worker:
        index = await _open_with_retry(inventory_file(spec.config, spec.incarnation), blobs, worker)
        locations.advertised = index
        with closing(index), background_reader(spec.config.data / "state") as read_local:
            await watch.until_state_exists()
            async with asyncio.TaskGroup() as group:
                group.create_task(index.scan_loop(listing, read_local))
                await run_with_restarts("gossip", follow_membership)  # A failed read must not stop the replicator.


async def _open_with_retry(file: Path, blobs: NodeStore, worker: ThreadPoolExecutor) -> InventoryIndex:
    """Open the inventory database, retrying with backoff. Only the first failure is logged."""
    backoff = Backoff(TICK_SECONDS, MAX_BACKOFF_SECONDS)
    while True:
        try:
            return await threads.acquire(
                blobs.writers, partial(InventoryIndex, file, blobs, worker), InventoryIndex.close
            )
        except (sqlite.Error, OSError) as error:
            if not backoff.failures:
                log.warning("inventory_failed", extra={"reason": str(error)})
        await asyncio.sleep(backoff.next_delay())


class InventoryIndex(CacheIndex):
    """A CacheIndex backed by the inventory database. A single thread performs all writes, in order."""

    def __init__(self, file: Path, blobs: NodeStore, worker: ThreadPoolExecutor) -> None:
        """Open the inventory in `file`. This blocks, and raises sqlite.Error and OSError. `worker` has one thread."""
        self._inventory = Inventory.open(file, blobs.store_id)
        try:
            self._reader = InventoryReader(file)
        except BaseException:
            self._inventory.close()
            raise
        self._blobs = blobs
        self._worker = worker
        self._reconciled: dict[bytes, Shard] = {}  # By prefix: the shards with which the inventory agrees.
        self._changed = asyncio.Event()  # Set and replaced after each write that may have changed the own inventory.

    def close(self) -> None:
        """Wait for the pending writes, and close the database."""
        self._worker.shutdown()
        self._reader.close()
        self._inventory.close()

    def locations(self, digest: Digest) -> tuple[StoreId, ...]:
        """Return the stores of other nodes that advertise the blob. This takes a few microseconds."""
        try:
            return self._reader.locations(digest)
        except sqlite.Error as error:
            log.warning("inventory_failed", extra={"reason": str(error)})
            return ()

    def record_stored(self, digest: Digest) -> None:
        """Queue a write that adds the blob to this node's inventory."""
        if self._blobs.stores_locally:  # In a bucket, each blob that is newer than the listing would cost a request.
            self._reconciled.pop(digest.packed[:PREFIX_BYTES], None)
        self._write(partial(self._inventory.add_copy, digest.packed))
        self._notify_changed()

    async def until_changed(self, sequence: int) -> None:
        """Wait until this node's inventory has a change after `sequence`, or cannot be read."""
        with suppress(sqlite.Error):
            while True:
                changed = self._changed
                if await self._run(self._inventory.last_sequence) != sequence:  # This follows the queued writes.
                    return
                await changed.wait()

    def report_missing(self, store: StoreId, digest: Digest) -> None:
        """Queue a write that removes the blob from the store's advertised inventory."""
        self._write(partial(self._inventory.remove_stale, store, digest))

    async def poll_member(self, member: str, peers: PeerClient) -> None:
        """Poll the member's inventory until cancelled."""
        backoff = Backoff(2 * TICK_SECONDS, MAX_BACKOFF_SECONDS)
        gauge = metrics.PEER_CACHED_BLOBS.labels(member)
        last_error = ""
        count = partial(self._inventory.count, member)
        with suppress(sqlite.Error):  # Start with the entries that were received before this process started.
            gauge.set(await self._run(count))
        while True:
            started_at = clock.monotonic()
            try:
                page = await self._fetch_changes(member, peers)
                gauge.set(await self._run(count))
                factor = max(1, len(peers.directory.members) / POLLS_PER_INTERVAL)
                due_at = started_at + TICK_SECONDS * factor
                delay = UPDATE_SECONDS if page and page.more else max(0.0, due_at - clock.monotonic())
                backoff.reset()
                last_error = ""
            except (PeerError, sqlite.Error) as error:
                delay = backoff.next_delay()
                if not isinstance(error, PeerUnreachable) and str(error) != last_error:
                    last_error = str(error)
                    log.warning("inventory_rejected", extra={"member": member, "reason": last_error[:300]})
            await asyncio.sleep(delay)

    async def scan_loop(self, listing: StoreListing, read_local: LocalReader) -> None:
        """Reconcile this node's inventory with its store periodically, until cancelled."""
        while True:
            started_at = clock.monotonic()
            try:
                await self._reconcile(await listing.shards(read_local), read_local)
            except (StoreError, StateRejected, sqlite.Error, OSError) as error:
                log.warning("inventory_scan_failed", extra={"reason": str(error)})
                self._reconciled.clear()
                await asyncio.sleep(MAX_BACKOFF_SECONDS)
            else:
                scan_seconds = clock.monotonic() - started_at
                await asyncio.sleep(max(SCAN_INTERVAL_SECONDS, pace.INVENTORY_SCAN.pause_after(scan_seconds)))

    async def _fetch_changes(self, member: str, peers: PeerClient) -> InventoryPage | None:
        """Apply and return the next page of a member's inventory, or return None if nothing has changed."""
        if not self._blobs.stores_locally and await peers.directory.store_of(member) == self._blobs.store_id:
            return None  # The member shares this node's bucket, so it would advertise the same blobs.

        cursor = await self._run(partial(self._inventory.cursor, member))
        request = PeerRequest("GET", f"{INVENTORY_PATH}?{cursor.query}&wait=1", RESPONSE_TIMEOUT_SECONDS)
        try:
            async with asyncio.timeout(RESPONSE_TIMEOUT_SECONDS):
                response = await peers.request(member, request)
        except TimeoutError as error:
            raise PeerUnreachable(f"the inventory request to member {member} timed out") from error
        if response.status != 200:
            raise PeerUnreachable(f"member {member} returned HTTP status {response.status}")

        page = InventoryPage.decode(response.body)
        await self._check_store_owner(member, StoreId(page.store_id), peers.directory)
        has_changes = page.added or page.removed or cursor.advance(page) != cursor
        if not has_changes:
            return None
        await self._run(partial(self._inventory.apply_page, member, page))
        return page

    async def _check_store_owner(self, member: str, store: StoreId, directory: PeerDirectory) -> None:
        """Check that an inventory page describes the member's own store. Raises PeerError."""
        if store == self._blobs.store_id:
            raise PeerProtocolError(f"member {member} reports the same store ID as this node")
        if store != await directory.store_of(member):
            directory.invalidate(member)  # The member's identity may have changed since it was cached.
            raise PeerProtocolError(f"member {member} sent the inventory of store {store}, which is not its own")

    async def _reconcile(self, shards: list[Shard], read_local: LocalReader) -> None:
        changed = [shard for shard in shards if self._reconciled.get(shard.prefix) is not shard]
        self._reconciled.update((shard.prefix, shard) for shard in changed)
        for start in range(0, len(changed), SHARDS_PER_STEP):
            started_at = clock.monotonic()
            unlisted = await self._run(partial(self._advertise, changed[start : start + SHARDS_PER_STEP]))
            if unlisted:
                recorded = await read_local(
                    partial(ReadTxn.blobs_in_store, store=self._blobs.store_id, digests=unlisted)
                )
                await self._run(partial(self._withdraw, unlisted, recorded))
            self._notify_changed()
            await throttle(started_at)
        if shards:
            await self._run(self._inventory.mark_scanned)

    def _advertise(self, shards: list[Shard]) -> list[Digest]:
        """Advertise the stored blobs that the state does not record here. Return the shards' other advertised blobs."""
        unlisted: list[Digest] = []
        for shard in shards:
            listed = {*shard.cached.packed(), *shard.unknown.packed()}
            advertised = self._inventory.advertised_with_prefix(shard.prefix)
            if added := listed - advertised:
                self._inventory.set_present(added, present=True)
            unlisted += map(Digest.from_bytes, advertised - listed)
        return unlisted

    def _withdraw(self, digests: list[Digest], recorded: set[Digest]) -> None:
        """Stop advertising the blobs that are recorded or gone. The others were stored after the listing."""
        stale = [digest.packed for digest in digests if digest in recorded or not self._blobs.contains(digest)]
        self._inventory.set_present(stale, present=False)

    def _notify_changed(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    async def _run[T](self, job: Callable[[], T]) -> T:
        return await threads.run(self._worker, job)

    def _write(self, job: Callable[[], None]) -> None:
        with suppress(RuntimeError):  # The worker has stopped because the node is shutting down.
            self._worker.submit(job).add_done_callback(_log_failure)


def _log_failure(future: Future[None]) -> None:
    if not future.cancelled() and (error := future.exception()):
        log.warning("inventory_failed", extra={"reason": str(error)}, exc_info=error)
