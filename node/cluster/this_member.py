"""This member's side of the management API and the peer API: its own store, state and replicator.

Nothing in this module contacts another node's gateways. Only `confirm`, `move_leader` and the methods that fetch blobs
have side effects. A method that reads the store raises StoreError, and one that reads the state raises StateRejected
and sqlite.Error.
"""

import asyncio
import math
from collections import defaultdict
from collections.abc import AsyncGenerator, Callable, Collection, Mapping, Sequence
from concurrent.futures import Executor
from contextlib import closing, nullcontext
from contextvars import copy_context
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple, Protocol

import msgspec

from consensus.errors import LogUnavailable
from consensus.model.names import Digest, StoreId
from consensus.model.policy import ReplicationPolicy
from consensus.model.shares import is_limited
from consensus.proposer import current_actor
from consensus.state.read.gc_queries import unlinked_and_unknown_blobs
from consensus.state.read.view import BlobMetadata, ReadTxn
from consensus.system import clock, entropy
from consensus.system.fair_queue import FairQueue
from consensus.system.tasks import run_all
from node.access import ReadGrant
from node.cluster.members import members
from node.cluster.roles import full_regions, limited_roles
from node.cluster.store_listing import StoreListing
from node.metadata.background_reads import ReaderPool
from node.runtime import threads
from node.schemas.leases import LeaseReport
from node.schemas.replication import (
    MAX_LISTED,
    BlobPresence,
    FetchBlobsResponse,
    MemberLeases,
    MemberPlan,
    MemberPullStats,
    MemberStatus,
    RepositoryBlobs,
)
from node.schemas.scrub import read_scrub_report, scrub_file
from node.storage.base import NodeStore
from replication.copies.receiving import CopyProgress
from replication.fetch.fetcher import MAX_PREFETCH_QUEUE
from replication.fetch.sources import BlobRequest
from replication.peers.messages import RemoteUpload, TransferCause, TransferReason
from replication.placement.backlog import PlannedFetch
from replication.placement.scan import PolicyScan, is_denied
from replication.reports import PullStatsReport, ReplicatorReport
from replication.stores import BlobNotFound
from replication.timing import RECHECK_SECONDS, STALL_SECONDS

REQUESTED_FETCH = TransferReason(TransferCause.WARMING)
MAX_CONCURRENT_CONFIRMS = 4
CONFIRMS_PER_JOB = 16  # Passing a job to a thread costs more than looking for a missing file.
ROUND_TRIP_SECONDS = 10.0  # How long the replicator's measurements are used.
PLAN_SECONDS = 15.0
PLAN_BATCH_SIZE = 256  # The number of manifests scanned per batch.
MAX_PLAN_BLOBS = 250_000
STREAM_CHUNK_BYTES = 1024 * 1024
MAX_REQUEST_READS = 4  # Queries in threads on behalf of requests. The shares take turns.
READER_IDLE_SECONDS = 60.0  # Database readers are closed if no query has run for this long.
STANDALONE_REASON = "this node is not a member of a cluster"
UNRESPONSIVE_REASON = "the member's replicator is not responding"


class ReplicatorApi(Protocol):
    """The interface to the replicator, the process that fetches blobs to this node."""

    async def report(self) -> ReplicatorReport | None:
        """Return the replicator's report, or None if it does not respond."""

    async def enqueue(self, requests: Sequence[BlobRequest]) -> bool:
        """Queue blobs for fetching at low priority, and return whether that succeeded. This never raises."""

    def fetch_copies(self, requests: list[BlobRequest]) -> AsyncGenerator[CopyProgress]:
        """Run `replication.copies.receiving.fetch_copies`. Raises ReplicatorUnavailable."""

    def follow_upload(self, upload: RemoteUpload) -> AsyncGenerator[int]:
        """Follow another member's upload, and yield the bytes that have arrived. Raises ReplicatorUnavailable."""

    async def adopt_upload(self, upload: RemoteUpload, blob: BlobRequest) -> None:
        """Stop following an upload, so that a fetch of its blob can continue from its data. This never raises."""

    async def pull_stats(self, repository: str) -> list[PullStatsReport]:
        """Return the local pull statistics for a repository's images. This never raises."""


class BlobRecord(NamedTuple):
    """A blob as recorded in the log, with those of the requested regions that residency rules keep it out of."""

    facts: BlobMetadata
    locations: tuple[StoreId, ...]
    denied_regions: frozenset[str] = frozenset()


class MetadataApi(Protocol):
    """The interface to the metadata server, the process that owns this node's log and leases."""

    async def leases(self) -> LeaseReport | None:
        """Return the read lease status, or None for a standalone node. Raises LogUnavailable."""

    async def move_leader(self, member: str) -> None:
        """Transfer leadership to `member`, and return once it is the leader. Raises LogUnavailable."""


class ThisMember:
    """This member of the cluster. Without a replicator and a metadata client, it is a standalone node."""

    def __init__(
        self,
        member: str,
        region: str,
        *,
        state: Path,
        blobs: NodeStore,
        replicator: ReplicatorApi | None,
        metadata: MetadataApi | None = None,
    ) -> None:
        self._readers = ReaderPool(state)
        self._read_turns = defaultdict[Executor | None, FairQueue](lambda: FairQueue(MAX_REQUEST_READS, share_limit=1))
        self._close_readers: asyncio.TimerHandle | None = None
        self._cluster_version = 0  # As last read. It never falls.
        self.member = member
        self.region = region
        self.store_id = blobs.store_id
        self.listing = StoreListing(blobs)
        self.state_dir = state
        self.store = blobs
        self.replicator = replicator
        self._metadata = metadata
        self._round_trips: dict[str, float] = {}
        self._round_trips_expire_at = -math.inf

    async def status(self) -> MemberStatus:
        """Return the replicator's report and the scrub report for the store."""
        status = MemberStatus(
            member=self.member,
            region=self.region,
            state="standalone",
            reason=STANDALONE_REASON,
            scrub=await asyncio.to_thread(read_scrub_report, scrub_file(self.state_dir)),
        )
        if self.replicator is None:
            return status
        report = await self._report()
        if report is None:
            return msgspec.structs.replace(status, state="unresponsive", reason=UNRESPONSIVE_REASON)
        return msgspec.structs.replace(status, state="ok", reason="", replication=report)

    async def leases(self) -> MemberLeases:
        """Return the read lease status from the metadata server."""
        try:
            report = await self._metadata.leases() if self._metadata else None
        except LogUnavailable as error:
            return MemberLeases(member=self.member, region=self.region, state="unresponsive", reason=str(error))
        if report is None:
            return MemberLeases(member=self.member, region=self.region, state="standalone", reason=STANDALONE_REASON)
        return MemberLeases(member=self.member, region=self.region, state="ok", leases=report)

    async def move_leader(self, member: str) -> None:
        """Transfer leadership to `member`, and return once it is the leader. Raises LogUnavailable."""
        if self._metadata is None:
            raise LogUnavailable(STANDALONE_REASON)
        await self._metadata.move_leader(member)

    async def presence(self, digests: Sequence[Digest], *, include_report: bool = True) -> BlobPresence:
        """Check each blob in the store, and optionally include the state of the replicator's fetches."""
        present = await self.store.present(digests)
        replicator_report = await self._report() if include_report else None
        return BlobPresence(
            member=self.member,
            region=self.region,
            store_id=self.store_id,
            present=tuple(map(str, present)),
            in_flight=replicator_report.transfers if replicator_report else (),
            waiting=replicator_report.waiting if replicator_report else (),
            failures=replicator_report.failures if replicator_report else (),
            has_report=replicator_report is not None,
            round_trips={} if digests else await self.round_trips(),
        )

    async def request_fetch(
        self, digests: Sequence[Digest], reason: TransferReason = REQUESTED_FETCH
    ) -> FetchBlobsResponse:
        """Queue the blobs that are in the log but missing locally, behind client pulls. A witness queues nothing.

        If the queue is too short, each call chooses a random subset, so that blobs which fail do not block the rest.
        """
        present = set(await self.store.present(digests))
        missing = [digest for digest in digests if digest not in present]
        records = await self.lookup_blobs(missing)
        is_witness = (await self.read_local(limited_roles)).get(self.member) == "witness"
        allowed = [] if is_witness else self._allowed_requests(records)

        offset = int(entropy.fraction() * len(allowed))
        chosen = [*allowed[offset:], *allowed[:offset]][:MAX_PREFETCH_QUEUE]
        requests = [replace(request, reason=reason) for request in chosen]
        accepted = self.replicator is not None and await self.replicator.enqueue(requests)
        return FetchBlobsResponse(
            member=self.member,
            region=self.region,
            queued=len(requests) if accepted else 0,
            present=len(present),
            unknown=len(missing) - len(records),
            denied=len(records) - len(allowed),
        )

    async def confirm(self, sizes: Mapping[Digest, int], on_stored: Callable[[Digest], None]) -> None:
        """Report each blob that is stored durably with its size, and protect it until it is recorded.

        `on_stored` is called in a thread, so that a call which is cancelled has still reported its progress.
        """
        digests = list(sizes)
        job_size = CONFIRMS_PER_JOB if self.store.stores_locally else 1
        batches = [digests[start : start + job_size] for start in range(0, len(digests), job_size)]
        jobs = iter(batches)

        def confirm_each(job: list[Digest]) -> None:
            for digest in job:
                if self.store.confirm(digest, sizes[digest]):
                    on_stored(digest)

        async def worker() -> None:
            for job in jobs:
                await threads.run(self.store.committers, partial(confirm_each, job))

        await run_all(worker() for _ in batches[:MAX_CONCURRENT_CONFIRMS])

    async def pull_stats(self, repository: str) -> MemberPullStats:
        """Return the local pull statistics for a repository. They exist only if the policy prefetches it."""
        result = await self.replicator.pull_stats(repository) if self.replicator else []
        return MemberPullStats(member=self.member, region=self.region, pull_stats=tuple(result))

    async def plan(self, policy: ReplicationPolicy) -> MemberPlan:
        """Estimate the blobs that this member would have to fetch under `policy`.

        The result is partial after PLAN_SECONDS. The scan sleeps for half of that time, because clients need the
        process.
        """
        if self.member in await self.read_local(limited_roles):
            policy = ReplicationPolicy()
        policy = policy.with_regions(await self.read_local(full_regions))
        scan = PolicyScan(policy, self.region, self.store.was_listed)
        sizes: dict[Digest, int] = {}
        sizes_by_repository: defaultdict[str, list[int]] = defaultdict(list)
        deadline = clock.monotonic() + PLAN_SECONDS
        max_index = await self.read_local(lambda txn: txn.applied)

        while max_index and clock.monotonic() < deadline and len(sizes) < MAX_PLAN_BLOBS:
            started = clock.monotonic()
            fetches, max_index = await self.read_local(partial(_scan_batch, scan, max_index))
            unlisted = [] if self.store.stores_locally else list({fetch.digest for _, fetch in fetches} - sizes.keys())
            present = set(await self.store.present(unlisted))
            for repository, fetch in fetches:
                if fetch.digest not in sizes and fetch.digest not in present:
                    sizes[fetch.digest] = fetch.size_bytes
                    sizes_by_repository[repository].append(fetch.size_bytes)
            await asyncio.sleep(clock.monotonic() - started)

        repositories = [
            RepositoryBlobs(repository=name, blobs=len(blob_sizes), size_bytes=sum(blob_sizes))
            for name, blob_sizes in sizes_by_repository.items()
        ]
        repositories.sort(key=lambda total: (-total.size_bytes, total.repository))
        return MemberPlan(
            member=self.member,
            region=self.region,
            blobs=len(sizes),
            size_bytes=sum(sizes.values()),
            repositories=tuple(repositories[:MAX_LISTED]),
            complete=not max_index,
        )

    async def blob_requests(self, digests: Sequence[Digest]) -> dict[Digest, BlobRequest]:
        """Return fetch requests for the blobs that belong to a repository and are allowed in this region."""
        unlinked, unknown = await self.read_local(lambda txn: unlinked_and_unknown_blobs(txn, digests))
        excluded = {*unlinked, *unknown}
        records = await self.lookup_blobs([digest for digest in digests if digest not in excluded])
        return {request.digest: request for request in self._allowed_requests(records)}

    async def round_trips(self) -> dict[str, float]:
        """Return the round trip in seconds to each member. Load does not change it, so all gateways rank alike."""
        now = clock.monotonic()
        if now >= self._round_trips_expire_at:
            self._round_trips_expire_at = now + ROUND_TRIP_SECONDS
            report = await self._report()
            for peer in report.members if report else ():
                if seconds := peer.network_round_trip_seconds or peer.round_trip_seconds:
                    self._round_trips[peer.member] = seconds
            if len(self._round_trips) < len(self.read_blocking(members)) - 1:
                self._round_trips_expire_at = now + ROUND_TRIP_SECONDS / 10
        return self._round_trips

    async def lookup_blobs(
        self, digests: Sequence[Digest], other_regions: Collection[str] = ()
    ) -> dict[Digest, BlobRecord]:
        """Return the blobs that the local state knows, with their residency here and in `other_regions`."""
        known_regions = {self.region, *other_regions}

        def query(txn: ReadTxn) -> dict[Digest, BlobRecord]:
            regions = txn.policy().policy.restricted_regions.among(known_regions)
            records = {}
            for digest, facts, locations in txn.recorded_blobs(digests):
                denied = frozenset([region for region in regions if is_denied(txn, region, digest)])
                records[digest] = BlobRecord(facts, locations, denied)
            return records

        return await self.read_local(query)

    async def read_blob(self, grant: ReadGrant, max_bytes: int) -> bytes:
        """Return the start of a blob in this member's store, without a fetch or a counted pull. Raises StoreError."""
        with closing(await self.store.open(grant.digest)) as reader:
            return await reader.read(0, min(reader.size_bytes, max_bytes))

    async def stream_blob(self, grant: ReadGrant) -> AsyncGenerator[bytes]:
        """Yield the content of a blob in this member's store. It has the properties and errors of `read_blob`."""
        with closing(await self.store.open(grant.digest)) as reader:
            offset = 0
            while remaining := reader.size_bytes - offset:
                chunk = await reader.read(offset, min(remaining, STREAM_CHUNK_BYTES))
                yield chunk
                offset += len(chunk)

    async def fetch(self, digests: Sequence[Digest], repository: str = "") -> None:
        """Fetch the blobs that this member lacks, as an internal read of `repository`, and wait for them.

        Raises BlobNotFound if nothing has arrived for STALL_SECONDS, or a blob cannot be fetched to this region.
        """
        progress = (-1, 0)
        deadline = 0.0
        while True:
            present = await self.store.present(digests)
            missing = list(set(digests) - set(present))
            if not missing:
                return

            report = await self._report()
            names = set(map(str, missing))
            transfers = [transfer for transfer in report.transfers if transfer.digest in names] if report else []
            current = (len(missing), sum(transfer.received_bytes for transfer in transfers))
            if current != progress:
                progress = current
                deadline = clock.monotonic() + STALL_SECONDS

            reply = await self.request_fetch(missing, TransferReason(TransferCause.INTERNAL_READ, repository))
            if clock.monotonic() > deadline or reply.unknown or reply.denied or not self.replicator:
                raise BlobNotFound(f"blob {missing[0]} could not be fetched to member {self.member}")
            await asyncio.sleep(RECHECK_SECONDS)

    def has_cluster_version(self, version: int) -> bool:
        """Return whether the local state has reached a cluster version. It has the errors of `read_local`."""
        if self._cluster_version < version:
            self._cluster_version = self.read_blocking(lambda txn: txn.cluster_version)
        return self._cluster_version >= version

    def read_blocking[T](self, query: Callable[[ReadTxn], T]) -> T:
        """Run a query that takes only microseconds on the event loop. It has the errors of `read_local`."""
        return self._readers.read_blocking(query)

    async def read_local[T](
        self, query: Callable[[ReadTxn], T], executor: Executor | None = None, *, take_turns: bool = True
    ) -> T:
        """Run a query against the local state. It may be slow, so it runs on `executor` or in a default thread.

        Shares take turns, unless `take_turns` is false because the caller divides its executor between projects. Each
        executor has its own turns, so that the queries of pulls and pushes do not wait for those of reports.
        """
        loop = asyncio.get_running_loop()
        share = current_actor.get().share
        turns = self._read_turns[executor]
        try:
            async with turns.turn(share) if take_turns and is_limited(share) else nullcontext():
                return await loop.run_in_executor(executor, copy_context().run, self._readers.read_blocking, query)
        finally:
            if self._close_readers:
                self._close_readers.cancel()
            self._close_readers = loop.call_later(READER_IDLE_SECONDS, self._readers.close_idle)

    async def _report(self) -> ReplicatorReport | None:
        return await self.replicator.report() if self.replicator else None

    def _allowed_requests(self, records: Mapping[Digest, BlobRecord]) -> list[BlobRequest]:
        """Return fetch requests for the blobs that residency rules allow in this region."""
        requests = []
        for digest, (facts, locations, denied_regions) in records.items():
            if self.region not in denied_regions:
                sources = tuple(store for store in locations if store != self.store_id)
                requests.append(BlobRequest(digest, facts.size_bytes, sources, facts.parts, facts.pushed_ms))
        return requests


def _scan_batch(scan: PolicyScan, max_index: int, txn: ReadTxn) -> tuple[list[tuple[str, PlannedFetch]], int]:
    """Scan the newest batch of manifests that were pushed at or before log index `max_index`.

    Return the fetches that the region needs, each with its repository, and the `max_index` for the next batch (0 at the
    end).
    """
    manifests = txn.pushed_manifests(0, max_index, PLAN_BATCH_SIZE, last=True)
    # One log entry can have thousands of manifests that share their blobs, so duplicates are dropped at once.
    fetches: dict[tuple[str, PlannedFetch], None] = {}
    for manifest in manifests:
        for fetch in scan.fetches_for(txn, manifest):
            fetches[str(manifest.repository), fetch] = None

    next_max_index = manifests[-1].entry - 1 if manifests else 0
    return list(fetches), next_max_index
