"""Tests for the calls from gateways to the replicator: bandwidth, message sizes and the fallback to pass-through."""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, closing
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from consensus.model.members import MAX_MEMBERS
from consensus.model.names import Digest, RepositoryName, StoreId
from consensus.model.parts import MAX_PARTS, PART_DIGEST_BYTES
from consensus.model.policy import MAX_RULES, MIN_BYTES_PER_SECOND, BandwidthLimit
from consensus.system import clock
from node.registry.remote.blobs import MAX_READS, PullReporter, RemoteBlobs
from node.replicator import rpc, silence
from node.replicator.rpc import BlobRead, ReplicatorClient
from node.runtime.ipc import MAX_MESSAGE_BYTES
from node.runtime.ipc_calls import serve_calls
from node.storage.downloads import FilesystemDownloads
from node.storage.filesystem import FilesystemStore
from replication import reports
from replication.fetch.fetcher import BACKGROUND_TRANSFERS, MAX_PREFETCH_QUEUE, MAX_TRANSFERS, Fetcher
from replication.fetch.outcomes import TransferRecord
from replication.fetch.passthrough import PassthroughManager
from replication.fetch.ratelimit import BandwidthLimiter
from replication.fetch.sources import MAX_MESSAGE_PARTS_BYTES, BlobRequest, ReplicatorUnavailable, message_batches
from replication.stores import BlobDenied, StoreError, StoreFull
from tests.support.content import noise
from tests.support.replication.fetching import PIECE, STORE, GatedSource, empty_store
from tests.support.waiting import until

pytestmark = pytest.mark.usefixtures("small_parts")


@pytest.fixture
def store(tmp_path: Path) -> Iterator[FilesystemStore]:
    with closing(empty_store(tmp_path)) as store:
        yield store


class CountingLimiter(BandwidthLimiter):
    acquire_count = 0

    async def acquire_for_passthrough(self, store: StoreId, count: int) -> bool:
        self.acquire_count += 1
        return await super().acquire_for_passthrough(store, count)


@pytest.fixture
def socket() -> Iterator[Path]:
    with tempfile.TemporaryDirectory() as short:
        yield Path(short) / "a,b%20?#"  # No character has a special meaning in a socket path.


@asynccontextmanager
async def replicator(
    store: FilesystemStore,
    socket: Path,
    *,
    gate: GatedSource | None = None,
    limiter: BandwidthLimiter | None = None,
    check_allowed: Callable[[Digest], None] = lambda _: None,
) -> AsyncIterator[tuple[Fetcher, FilesystemDownloads]]:
    records = list[TransferRecord]()
    downloads = FilesystemDownloads(
        store.directory.parent / "downloads", store, incarnation="1", check_allowed=check_allowed
    )
    async with (
        Fetcher(gate or GatedSource(), store, downloads, observe=records.append, limiter=limiter) as fetcher,
        serve_calls(service_of(fetcher), socket),
    ):
        yield fetcher, downloads


async def test_passthrough_acquires_bandwidth_from_replicator(store: FilesystemStore, socket: Path) -> None:
    limiter = CountingLimiter()
    limiter.configure([BandwidthLimit(bytes_per_second=MIN_BYTES_PER_SECOND)], 0)
    client = ReplicatorClient(socket.with_name("missing"))
    # Without a replicator, this returns immediately.
    await client.acquire_bandwidth(STORE, 1024 * MIN_BYTES_PER_SECOND)
    await client.close()
    async with replicator(store, socket, limiter=limiter) as (fetcher, _):
        client, started_at = ReplicatorClient(socket), clock.monotonic()
        for _ in range(4):
            await client.acquire_bandwidth(STORE, MIN_BYTES_PER_SECOND // 8)
        assert clock.monotonic() - started_at > 0.3
        assert fetcher.limiter.acquire_count == 4
        await client.close()


async def test_unlimited_result_is_cached(
    store: FilesystemStore, socket: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rpc, "TICK_SECONDS", 3600.0)
    async with replicator(store, socket, limiter=CountingLimiter()) as (fetcher, _):
        client = ReplicatorClient(socket)
        for _ in range(10):
            await client.acquire_bandwidth(STORE, 1024 * MIN_BYTES_PER_SECOND)
        assert fetcher.limiter.acquire_count == 1
        await client.close()


async def test_hung_replicator_does_not_block_client(socket: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rpc, "UNRESPONSIVE_SECONDS", 0.05)
    monkeypatch.setattr(silence, "TICK_SECONDS", 0.02)
    connections = list[asyncio.StreamWriter]()
    async with await asyncio.start_unix_server(lambda _, writer: connections.append(writer), socket):
        client = ReplicatorClient(socket)
        await client.acquire_bandwidth(STORE, 1)  # The server never responds.
        await until(lambda: connections)
        await client.close()
        for writer in connections:
            writer.close()
    assert connections


@pytest.mark.parametrize("error_type", [BlobDenied, StoreFull])
async def test_passthrough_is_used_for_full_store_but_not_denied_blob(
    store: FilesystemStore, socket: Path, error_type: type[StoreError]
) -> None:
    def check_allowed(digest: Digest) -> None:
        raise error_type(str(digest))

    gate, records = GatedSource(), list[TransferRecord]()
    gate.open.set()
    request = gate.add(noise(3 * PIECE))
    async with replicator(store, socket, gate=gate, check_allowed=check_allowed) as (_, downloads):
        client, passthrough = (
            ReplicatorClient(socket),
            PassthroughManager(gate, observe=records.append, acquire=AsyncMock()),
        )
        remote_blobs = RemoteBlobs(
            client,
            passthrough,
            Mock(find_source=AsyncMock(return_value=None)),
            blobs=store,
            downloads=downloads,
            cached_locations=lambda _: (),
        )
        if error_type is StoreFull:
            with closing(await remote_blobs.open(request, 0, request.size_bytes)) as reader:
                assert await reader.read(0, PIECE) == noise(3 * PIECE)[:PIECE]
        else:
            with pytest.raises(error_type, match=str(request.digest)):
                await remote_blobs.open(request, 0, request.size_bytes)
        assert bool(gate.requests) == (error_type is StoreFull)
        await remote_blobs.close()
        await passthrough.close()
        await client.close()


LONGEST_DIGEST = "sha512:" + "0" * 128
LARGE = 2**62


def test_largest_prefetch_batch_fits_into_a_message() -> None:
    """Many blobs stay just below the limit on part digests, and the last one has the most parts possible."""
    sources = (StoreId("0" * 32),) * MAX_MEMBERS
    sizes = [MAX_MESSAGE_PARTS_BYTES // rpc.MAX_PREFETCH_BLOBS] * (rpc.MAX_PREFETCH_BLOBS - 1)
    sizes.append(MAX_PARTS * PART_DIGEST_BYTES)
    (batch,) = message_batches(
        [BlobRequest(Digest.parse(LONGEST_DIGEST), LARGE, sources, bytes(size), LARGE) for size in sizes]
    )
    assert len(rpc.ReplicatorService.enqueue.request(batch).message) <= MAX_MESSAGE_BYTES


class RecordingReadTracker:
    """A read tracker that keeps each batch of reads that it receives."""

    def __init__(self) -> None:
        self.batches: list[Sequence[BlobRead]] = []

    async def record_reads(self, blobs: Sequence[BlobRead]) -> None:
        self.batches.append(blobs)

    def pull_stats(self, repository: str) -> list[reports.PullStatsReport]:
        return []


async def test_largest_batch_of_pull_reports_fits_into_a_message(store: FilesystemStore, socket: Path) -> None:
    """A batch that does not fit would be retried forever, and no later pull would be reported."""
    name, tracker = RepositoryName.parse("r" * 255), RecordingReadTracker()
    reads = [(name.value, Digest.parse(f"sha512:{number:0128x}")) for number in range(MAX_READS + 1)]
    downloads = FilesystemDownloads(store.directory.parent / "downloads", store, incarnation="1")
    async with (
        Fetcher(GatedSource(), store, downloads, observe=lambda _: None) as fetcher,
        serve_calls(service_of(fetcher, tracker.record_reads), socket),
    ):
        client = ReplicatorClient(socket)
        reporter = PullReporter(client.record_reads)
        try:
            for _, digest in reads:
                reporter.record(name, digest)
            await until(lambda: tracker.batches)
        finally:
            await reporter.close()
            await client.close()
    assert tracker.batches[0] == reads[:MAX_READS]


def test_largest_report_fits_into_a_message() -> None:
    name, store, errors = "n" * 63, "0" * 32, {f"{number:040}": LARGE for number in range(20)}
    transfer = reports.TransferReport(
        digest=LONGEST_DIGEST,
        size_bytes=LARGE,
        received_bytes=LARGE,
        verified_bytes=LARGE,
        bytes_per_second=0.1,
        seconds=0.1,
        readers=LARGE,
        requests=LARGE,
        sources=(reports.SourceReport(store=store, member=name, requests=LARGE),) * MAX_MEMBERS,
        source_errors=errors,
    )
    reason = "\U0010ffff" * reports.MAX_REASON_CHARACTERS
    failure = reports.FailureReport(digest=LONGEST_DIGEST, cause=name, reason=reason, attempts=LARGE, at_ms=LARGE)
    window = reports.SloWindowReport(images=LARGE, late=LARGE, burn_rate=0.1)
    slo = reports.SloReport(rule=name, deadline_seconds=LARGE, slo=0.1, hour=window, day=window)
    report = reports.ReplicatorReport(
        pid=LARGE,
        since_ms=LARGE,
        waiting=(LONGEST_DIGEST,) * MAX_PREFETCH_QUEUE,
        transfers=(transfer,) * (MAX_TRANSFERS + BACKGROUND_TRANSFERS),
        totals=reports.TotalsReport(misses=LARGE, stored=LARGE, failed=errors, received_bytes=LARGE),
        failures=(failure,) * reports.MAX_FAILURES,
        lag=reports.LagReport(count=LARGE, p50_seconds=0.1, p99_seconds=0.1),
        members=(reports.MemberReport(member=name, region=name, store=store),) * MAX_MEMBERS,
        backlog=reports.BacklogReport(policy=1, blobs=1, size_bytes=1, complete=True, slos=(slo,) * MAX_RULES),
        repair=reports.RepairReport(lost_digests=(LONGEST_DIGEST,) * reports.MAX_LOST_DIGESTS),
    )
    assert len(msgspec.msgpack.encode(report)) <= MAX_MESSAGE_BYTES


@pytest.mark.parametrize(
    "call", [lambda client, blob: client.subscribe(blob, 0, 1), lambda client, blob: client.fetch_copies([blob])]
)
async def test_silent_replicator_fails_a_pull_and_a_copy(socket, monkeypatch, call):
    monkeypatch.setattr(rpc, "CONNECT_TIMEOUT_SECONDS", 0.06)
    monkeypatch.setattr(silence, "TICK_SECONDS", 0.02)
    client = ReplicatorClient(socket)
    with pytest.raises(ReplicatorUnavailable, match="not responding"):
        await anext(call(client, BlobRequest(Digest.parse(LONGEST_DIGEST), 1, ())))
    await client.close()


def service_of(fetcher: Fetcher, on_reads=None) -> rpc.ReplicatorService:
    return rpc.ReplicatorService(fetcher, None, lambda: fetcher.report(1, ()), on_reads, lambda _: [], None)
