"""A gateway's access to remote blobs, and its reports of client pulls to the replicator.

Blobs are fetched through the node's replicator. If they cannot be stored locally, they are passed through directly from
a peer.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import replace
from functools import partial

from consensus.model.names import Digest, RepositoryName, StoreId
from consensus.system.tasks import TaskSet
from node.registry.remote.progress import ProgressFanout
from node.registry.remote.reachability import StoreReachability
from node.registry.remote.reader import DownloadReader
from node.replicator.rpc import ReplicatorClient
from node.storage.base import NodeStore
from node.storage.downloads import FilesystemDownloads
from node.telemetry.waits import WaitReason, waiting
from replication.fetch.passthrough import PassthroughManager
from replication.fetch.sources import BlobLost, BlobRequest, SourcesUnreachable, TransferCorrupt
from replication.stores import BlobNotFound, BlobReader, StoreFailed, StoreFull, StoreUnavailable

REPORT_INTERVAL_SECONDS = 2.0
MAX_READS = 2048  # Pulls waiting to be reported. Further pulls are dropped.

ReportPulls = Callable[[Sequence[tuple[str, Digest]]], Awaitable[bool]]
OpenRange = Callable[[BlobRequest, int, int], Awaitable[BlobReader]]


class PullReporter:
    """A batcher that reports one gateway's blob pulls to the replicator.

    The first pull is reported immediately. Later ones are reported every few seconds, with each blob listed once per
    batch. `record` runs on the hot path. `report` returns whether it succeeded.
    """

    def __init__(self, report: ReportPulls) -> None:
        self._report = report
        self._pending: dict[tuple[RepositoryName, Digest], None] = {}
        self._report_task: asyncio.Task[None] | None = None

    def record(self, repository: RepositoryName, digest: Digest) -> None:
        """Queue a report that a client pulled the blob."""
        self._pending.pop((repository, digest), None)  # The order of a report is the order of eviction.
        if len(self._pending) < MAX_READS:
            self._pending[repository, digest] = None
            if self._report_task is None:
                self._report_task = asyncio.get_running_loop().create_task(self._report_loop())

    async def close(self) -> None:
        """Stop reporting and drop the pending reports."""
        if self._report_task:
            self._report_task.cancel()
            await asyncio.wait([self._report_task])

    async def _report_loop(self) -> None:
        """Report the pending pulls periodically until there are none."""
        while self._pending:
            batch = [*self._pending]
            if await self._report([(repository.value, digest) for repository, digest in batch]):
                for pull in batch:
                    del self._pending[pull]
            await asyncio.sleep(REPORT_INTERVAL_SECONDS)
        self._report_task = None


MAX_PREFETCH_TASKS = 64
PREFETCH_DEDUP_SECONDS = 10.0  # A prefetch request is not repeated for this long.
MAX_ATTEMPTS = 4  # A retry happens only after a source has sent corrupt data.


class RemoteBlobs:
    """One gateway's implementation of `node.registry.blob_access.RemoteBlobSource`."""

    def __init__(
        self,
        replicator: ReplicatorClient,
        passthroughs: PassthroughManager,
        reachability: StoreReachability,
        *,
        blobs: NodeStore,
        downloads: FilesystemDownloads,
        cached_locations: Callable[[Digest], Sequence[StoreId]],
    ) -> None:
        """Create the source. `cached_locations` returns the stores with a copy that the log does not record."""
        self._replicator = replicator
        self._progress = ProgressFanout(replicator.subscribe)
        self._passthroughs = passthroughs
        self._reachability = reachability
        self._blobs = blobs
        self._downloads = downloads
        self._cached_locations = cached_locations
        self._pull_reporter = PullReporter(replicator.record_reads)
        self._prefetch_tasks = TaskSet()
        self._recent_prefetches: set[Digest] = set()
        self.until_replicator_unresponsive = replicator.until_unresponsive
        self.record_pull = self._pull_reporter.record

    async def open(self, request: BlobRequest, start: int, stop: int) -> BlobReader:
        """Open the bytes [start, stop) of a download, once the first have arrived. Raises TransferError, StoreError."""
        return await self._from_any_store(self._download, request, start, stop)

    async def pass_through(self, request: BlobRequest, start: int, stop: int) -> BlobReader:
        """Open the bytes [start, stop) on another node, with the errors of `PassthroughManager.open`."""
        return await self._from_any_store(self._pass_through, request, start, stop)

    async def _from_any_store(self, open_range: OpenRange, request: BlobRequest, start: int, stop: int) -> BlobReader:
        """Call `open_range`. If the known sources fail, ask all members, because inventories can lag."""
        tried = {self._blobs.store_id}
        while True:
            try:
                return await open_range(request, start, stop)
            except SourcesUnreachable, BlobLost, TransferCorrupt:
                tried.update(request.sources)
                store = await self._reachability.find_source(tried, request.digest, request.size_bytes)
                if store is None:
                    raise
            request = replace(request, sources=(store,))

    async def _download(self, request: BlobRequest, start: int, stop: int, attempt: int = 1) -> BlobReader:
        reader = DownloadReader(self._progress, self._blobs, self._downloads, request, start=start, stop=stop)
        try:
            await reader.wait_readable(start)
        except BaseException as error:
            reader.close()
            if isinstance(error, TransferCorrupt) and attempt < MAX_ATTEMPTS:  # None of that data has been served.
                return await self._download(request, start, stop, attempt + 1)
            # A residency rule must not lead to a pass-through. Without part digests, an outage is the real cause.
            is_final = isinstance(error, StoreUnavailable) and request.part_digests is None
            if is_final or not isinstance(error, StoreFull | StoreFailed | BlobNotFound):
                raise
            return await self._pass_through(request, start, stop)
        return reader

    async def _pass_through(self, request: BlobRequest, start: int, stop: int) -> BlobReader:
        request = request.with_sources(self._cached_locations(request.digest))
        return await self._passthroughs.open(request, start, stop, partial(waiting, WaitReason.COLD_BLOB))

    def is_replicator_unresponsive(self) -> bool:
        """Return whether the replicator has stopped responding. The next pull report that it accepts ends that."""
        return self._replicator.is_unresponsive

    def prefetch(self, requests: Sequence[BlobRequest]) -> None:
        """Have the replicator fetch blobs that clients will probably pull soon. Best effort, in the background."""
        if requests and len(self._prefetch_tasks) < MAX_PREFETCH_TASKS:
            self._prefetch_tasks.start(self._replicator.enqueue(requests))
            digests = {request.digest for request in requests}
            self._recent_prefetches |= digests
            asyncio.get_running_loop().call_later(
                PREFETCH_DEDUP_SECONDS, self._recent_prefetches.difference_update, digests
            )

    def is_prefetch_requested(self, digest: Digest) -> bool:
        """Return whether the blob was recently passed to `prefetch`."""
        return digest in self._recent_prefetches

    def other_stores(self, digest: Digest, recorded: Collection[StoreId]) -> set[StoreId]:
        """Return the other stores that have a recorded or cached copy of the blob."""
        return {*recorded, *self._cached_locations(digest)} - {self._blobs.store_id}

    async def can_fetch(self, digest: Digest, size_bytes: int, recorded: Collection[StoreId]) -> bool:
        """Return whether a reachable member confirms that it has the blob."""
        return await self._reachability.any_delivers(self.other_stores(digest, recorded), digest, size_bytes)

    async def close(self) -> None:
        """Cancel all background tasks."""
        await self._pull_reporter.close()
        await self._prefetch_tasks.cancel()
