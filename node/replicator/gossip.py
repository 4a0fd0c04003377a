"""Inventory gossip: advertises this node's cached blobs, and polls the other members for theirs.

An error here can hide some cached copies, but never fails a transfer. It is logged, and the operation is retried.
"""

from __future__ import annotations

import asyncio
import logging
import sqlite3
from collections.abc import AsyncIterator, Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import asynccontextmanager, closing, suppress
from functools import partial
from pathlib import Path
from typing import Protocol, TypeVar

from consensus.db import files
from consensus.errors import StateRejected
from consensus.model.names import Digest, StoreId
from consensus.state.view import StateReader
from consensus.system import clock
from node.cluster.inventory_db import Inventory, InventoryReader, inventory_file
from node.runtime import threads
from node.runtime.launch import ProcessSpec
from node.runtime.service import background
from node.storage.base import NodeStore
from node.telemetry import metrics
from replication.peers.directory import PeerDirectory, PeerError, PeerProtocolError, PeerUnreachable
from replication.peers.inventory import INVENTORY_PATH, CacheIndex, EmptyCacheIndex, InventoryPage
from replication.peers.messages import PeerRequest, PeerResponse
from replication.stores import StoreError

POLL_SECONDS = 1.0
POLLS_PER_INTERVAL = 2  # With more peers than this, each is polled less often, so a node's request rate stays the same.
NEXT_PAGE_SECONDS = 0.02  # The delay before the next page, when more pages are available.
MAX_BACKOFF_SECONDS = 8.0  # The longest backoff for a member that is unreachable or sends invalid pages.
RESPONSE_TIMEOUT_SECONDS = 10.0

SCAN_INTERVAL_SECONDS = 30.0  # The minimum time between two scans of the store.
SCAN_INTERVAL_FACTOR = 5.0  # The time between two scans is also at least this multiple of a scan's duration.
SCAN_BATCH_SIZE = 256  # Blobs per batch.
SCAN_SLEEP_FACTOR = 4.0  # After each batch, sleep for this multiple of the time that it took.

T = TypeVar("T")
log = logging.getLogger(__name__)


class GossipPeers(Protocol):
    """The operations of the peer client that gossip uses."""

    @property
    def directory(self) -> PeerDirectory:
        """The mapping between members and stores."""

    async def request(self, member: str, request: PeerRequest) -> PeerResponse:
        """Send a request to a member and return the response.

        Raises:
            PeerError: the request failed.
        """


@asynccontextmanager
async def run_gossip(
    spec: ProcessSpec, blobs: NodeStore, peers: GossipPeers, on_failure: Callable[[], None]
) -> AsyncIterator[CacheIndex]:
    """Run inventory gossip in the background for the duration of the block.

    `on_failure` is called if the background task fails.
    """
    gossip = InventoryGossip(spec, blobs, peers)
    async with background(gossip.run(), on_failure):
        yield gossip


class InventoryGossip:
    """Runs inventory gossip, and acts as a CacheIndex that is empty until the inventory database is open."""

    def __init__(self, spec: ProcessSpec, blobs: NodeStore, peers: GossipPeers) -> None:
        self._spec = spec
        self._blobs = blobs
        self._peers = peers
        self._index: CacheIndex = EmptyCacheIndex()

    def locations(self, digest: Digest) -> Sequence[StoreId]:
        """Return the stores of other nodes that advertise the blob."""
        return self._index.locations(digest)

    def record_stored(self, digest: Digest) -> None:
        """Advertise a newly cached blob. If the inventory is not open yet, a later scan finds the blob."""
        self._index.record_stored(digest)

    def report_missing(self, store: StoreId, digest: Digest) -> None:
        """Record that the store does not have the blob, although it was advertised."""
        self._index.report_missing(store, digest)

    async def run(self) -> None:
        """Open the inventory, and then scan the local store and poll the other members until cancelled."""
        config = self._spec.config
        with ThreadPoolExecutor(1, thread_name_prefix="inventory") as worker:
            index = await self._open_with_retry(inventory_file(config, self._spec.incarnation), worker)
            self._index = index
            with closing(index):
                async with asyncio.TaskGroup() as group:
                    group.create_task(index.scan_loop(config.data / "state"))
                    await self._poll_members(index, group)

    async def _poll_members(self, index: InventoryIndex, group: asyncio.TaskGroup) -> None:
        """Keep one polling task running for each other member, until cancelled."""
        tasks: dict[str, asyncio.Task[None]] = {}
        while True:
            members = set(self._peers.directory.members)
            for name in tasks.keys() - members:
                tasks.pop(name).cancel()
            for name in sorted(members - tasks.keys()):
                tasks[name] = group.create_task(index.poll_member(name, self._peers))
            await asyncio.sleep(POLL_SECONDS)

    async def _open_with_retry(self, file: Path, worker: ThreadPoolExecutor) -> InventoryIndex:
        """Open the inventory database, retrying with backoff. Only the first failure is logged."""
        delay = POLL_SECONDS
        while True:
            try:
                job = partial(InventoryIndex.open, file, self._blobs, worker)
                return await threads.acquire(self._blobs.writers, job, InventoryIndex.close)
            except (sqlite3.Error, OSError) as error:
                if delay == POLL_SECONDS:
                    log.warning("inventory_failed", extra={"reason": str(error)})
            await asyncio.sleep(delay)
            delay = min(2 * delay, MAX_BACKOFF_SECONDS)


class InventoryIndex:
    """A CacheIndex backed by the inventory database. A single thread performs all writes, in order."""

    def __init__(
        self, inventory: Inventory, reader: InventoryReader, blobs: NodeStore, worker: ThreadPoolExecutor
    ) -> None:
        self._inventory = inventory
        self._reader = reader
        self._blobs = blobs
        self._worker = worker

    @classmethod
    def open(cls, file: Path, blobs: NodeStore, worker: ThreadPoolExecutor) -> InventoryIndex:
        """Open the inventory in `file`. This blocks. `worker` must have exactly one thread.

        Raises:
            sqlite3.Error, OSError: the database could not be opened.
        """
        inventory = Inventory.open(file, blobs.store_id)
        try:
            return cls(inventory, InventoryReader(file), blobs, worker)
        except BaseException:
            inventory.close()
            raise

    def close(self) -> None:
        """Wait for the pending writes, and close the database."""
        self._worker.shutdown()
        self._reader.close()
        self._inventory.close()

    def locations(self, digest: Digest) -> tuple[StoreId, ...]:
        """Return the stores of other nodes that advertise the blob. This takes a few microseconds."""
        try:
            return self._reader.locations(digest)
        except sqlite3.Error as error:
            log.warning("inventory_failed", extra={"reason": str(error)})
            return ()

    def record_stored(self, digest: Digest) -> None:
        """Queue a write that adds the blob to this node's inventory."""
        self._write(partial(self._inventory.add_copy, digest.packed))

    def report_missing(self, store: StoreId, digest: Digest) -> None:
        """Queue a write that removes the blob from the store's advertised inventory."""
        self._write(partial(self._inventory.remove_stale, store, digest))

    async def poll_member(self, member: str, peers: GossipPeers) -> None:
        """Poll the member's inventory until cancelled."""
        delay = POLL_SECONDS
        gauge = metrics.metrics().peer_cached_blobs.labels(member)
        last_error = ""
        count = partial(self._inventory.count, member)
        with suppress(sqlite3.Error):  # Start with the entries that were received before this process started.
            gauge.set(await self._run(count))
        while True:
            try:
                more = await self._fetch_page(member, peers)
                gauge.set(await self._run(count))
                interval = POLL_SECONDS * max(1, len(peers.directory.members) / POLLS_PER_INTERVAL)
                delay = NEXT_PAGE_SECONDS if more else interval
                last_error = ""
            except (PeerError, sqlite3.Error) as error:
                delay = min(2 * max(delay, POLL_SECONDS), MAX_BACKOFF_SECONDS)
                if not isinstance(error, PeerUnreachable) and str(error) != last_error:
                    last_error = str(error)
                    log.warning("inventory_rejected", extra={"member": member, "reason": last_error[:300]})
            await asyncio.sleep(delay)

    async def scan_loop(self, state_dir: Path) -> None:
        """Reconcile this node's inventory with its store periodically, until cancelled."""
        while True:
            started_at = clock.monotonic()
            try:
                # The metadata server creates the database when it first starts.
                while files.current(state_dir) is None:  # noqa: ASYNC110
                    await asyncio.sleep(POLL_SECONDS)
                async with self._open_state(state_dir) as reader:
                    await self._scan_store(reader)
                    await self._run(self._inventory.mark_scanned)
                    await self._scan_inventory(reader)
            except (StoreError, StateRejected, sqlite3.Error, OSError) as error:
                log.warning("inventory_scan_failed", extra={"reason": str(error)})
                await asyncio.sleep(MAX_BACKOFF_SECONDS)
            else:
                await asyncio.sleep(
                    max(
                        self._blobs.scan_interval_factor * SCAN_INTERVAL_SECONDS,
                        SCAN_INTERVAL_FACTOR * (clock.monotonic() - started_at),
                    )
                )

    async def _fetch_page(self, member: str, peers: GossipPeers) -> bool:
        if not self._blobs.stores_locally and await peers.directory.store_of(member) == self._blobs.store_id:
            return False  # The member shares this node's bucket, so it would advertise the same blobs.
        cursor = await self._run(partial(self._inventory.cursor, member))
        request = PeerRequest(
            "GET",
            f"{INVENTORY_PATH}?{cursor.query}",
            (),
            None,
            expect_continue=False,
            timeout_seconds=RESPONSE_TIMEOUT_SECONDS,
        )
        try:
            async with asyncio.timeout(RESPONSE_TIMEOUT_SECONDS):
                response = await peers.request(member, request)
        except TimeoutError as error:
            raise PeerUnreachable(f"the inventory request to member {member} timed out") from error
        if response.status != 200:
            raise PeerUnreachable(f"member {member} returned HTTP status {response.status}")
        page = InventoryPage.decode(response.body)
        await self._check_store_owner(member, StoreId(page.store_id), peers.directory)
        await self._run(partial(self._inventory.apply_page, member, page))
        return page.more

    async def _check_store_owner(self, member: str, store: StoreId, directory: PeerDirectory) -> None:
        """Check that an inventory page describes the member's own store.

        Raises:
            PeerProtocolError: the page describes another store.
            PeerError: the member's identity could not be fetched.
        """
        if store == self._blobs.store_id:
            raise PeerProtocolError(f"member {member} reports the same store ID as this node")
        if store != await directory.store_of(member):
            directory.invalidate(member)  # The member's identity may have changed since it was cached.
            raise PeerProtocolError(f"member {member} sent the inventory of store {store}, which is not its own")

    async def _scan_store(self, reader: StateReader) -> None:
        batch: list[Digest] = []
        async for digest in self._blobs.digests():
            batch.append(digest)
            if len(batch) == SCAN_BATCH_SIZE:
                await self._run_throttled(partial(self._add, reader, batch))
                batch = []
        await self._run(partial(self._add, reader, batch))

    async def _scan_inventory(self, reader: StateReader) -> None:
        after: bytes | None = b""
        while after is not None:
            after = await self._run_throttled(partial(self._prune, reader, after))

    def _add(self, reader: StateReader, digests: list[Digest]) -> None:
        """Add stored blobs to the inventory, except those that the metadata already records for this store."""
        recorded = reader.read(lambda txn: txn.blobs_in_store(self._blobs.store_id, digests))
        self._inventory.set_present((digest.packed for digest in digests if digest not in recorded), present=True)

    def _prune(self, reader: StateReader, after: bytes) -> bytes | None:
        """Remove the advertised blobs in one batch that are gone, or are now recorded in the metadata.

        Return the cursor for the next batch, or None at the end.
        """
        advertised = self._inventory.local_digests(after, SCAN_BATCH_SIZE)
        digests = [Digest.from_bytes(packed) for packed in advertised]
        recorded = reader.read(lambda txn: txn.blobs_in_store(self._blobs.store_id, digests))
        stale = [digest.packed for digest in digests if digest in recorded or not self._blobs.contains(digest)]
        self._inventory.set_present(stale, present=False)
        return advertised[-1] if len(advertised) == SCAN_BATCH_SIZE else None

    @asynccontextmanager
    async def _open_state(self, state_dir: Path) -> AsyncIterator[StateReader]:
        reader = await threads.acquire(self._worker, partial(StateReader, state_dir), StateReader.close)
        try:
            yield reader
        finally:
            self._write(reader.close)  # Queued behind the jobs that are still using the reader.

    async def _run_throttled(self, job: Callable[[], T]) -> T:
        started_at = clock.monotonic()
        result = await self._run(job)
        await asyncio.sleep(SCAN_SLEEP_FACTOR * (clock.monotonic() - started_at))
        return result

    async def _run(self, job: Callable[[], T]) -> T:
        return await threads.run(self._worker, job)

    def _write(self, job: Callable[[], None]) -> None:
        with suppress(RuntimeError):  # The worker has stopped because the node is shutting down.
            self._worker.submit(job).add_done_callback(_log_failure)


def _log_failure(future: Future[None]) -> None:
    if not future.cancelled() and (error := future.exception()):
        log.warning("inventory_failed", extra={"reason": str(error)}, exc_info=error)
