"""A background transfer takes the unchanged bytes from a base, and still ends in the right blob if that fails."""

from __future__ import annotations

import asyncio
import gzip
from collections.abc import Callable, Sequence
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass, field, replace
from unittest.mock import AsyncMock

import pytest

from consensus.model.names import Digest, StoreId
from node.storage.downloads import FilesystemDownloads
from node.storage.filesystem import FilesystemStore
from replication.fetch import chunks, delta
from replication.fetch.delta import DeltaContext
from replication.fetch.ratelimit import BandwidthLimiter
from replication.fetch.scheduler import FailureCause
from replication.fetch.sources import BlobRequest, Priority, TransferCorrupt
from replication.fetch.transfer import Transfer
from replication.peers.directory import PeerProtocolError
from replication.peers.messages import TransferCause, TransferReason
from tests.support.content import MIB, noise, numbered_digest, single_chunk, typed_digest
from tests.support.replication.fetching import OTHER, STORE, GatedSource
from tests.support.waiting import until

OLD = noise(2 * MIB)
NEW = b"a longer header" + OLD[:MIB] + noise(20_000) + OLD[MIB + 30_000 :]


@pytest.fixture(autouse=True)
def small_blobs(monkeypatch: pytest.MonkeyPatch, small_parts: None) -> None:
    monkeypatch.setattr(delta, "MIN_BLOB_BYTES", MIB)


@dataclass
class ChunkingSource(GatedSource):
    """A source that also sends chunk lists, once `may_list` is set."""

    may_list: asyncio.Event = field(default_factory=asyncio.Event)
    edit_list: Callable[[bytes], bytes] = lambda records: records
    listed_bytes: int = 0
    gap_requests: list[Sequence[range]] = field(default_factory=list)
    refuses_gaps: bool = False

    async def chunk_list(
        self, store: StoreId, digest: Digest, ranges: Sequence[range], average_bytes: int, max_bytes: int
    ) -> bytes:
        self.listed_bytes += sum(map(len, ranges))
        await self.may_list.wait()
        contents = [self.contents[digest][span.start : span.stop] for span in ranges]
        return self.edit_list(b"".join(chunks._cut(b"", content, average_bytes, True)[0] for content in contents))

    @asynccontextmanager
    async def stream_ranges(self, store: StoreId, digest: Digest, ranges: Sequence[range], reason: TransferReason):
        if self.refuses_gaps:
            raise PeerProtocolError("HTTP status 200")
        self.gap_requests.append(ranges)
        content = bytes(len(self.contents[digest])) if store in self.corrupt else self.contents[digest]
        yield lambda span: single_chunk(content[span.start : span.stop])


class CountingLimiter(BandwidthLimiter):
    """A limit of 64 KiB for each request, which never waits."""

    acquired_bytes = 0

    def max_slice_bytes(self, consumer: object, *stores: StoreId) -> int:
        return 64 * 1024

    async def acquire(self, consumer: object, store: StoreId, count: int) -> None:
        self.acquired_bytes += count


class Region:
    """A store, and the source from which it copies."""

    def __init__(self, store: FilesystemStore) -> None:
        self.store = store
        self.source = ChunkingSource()
        self.source.open.set()
        self.source.may_list.set()
        self.downloads = FilesystemDownloads(store.directory.parent / "downloads", store, incarnation="1")
        self.bases = [numbered_digest(1)]  # The store lacks this one.
        self.context = DeltaContext(self.source, store, BandwidthLimiter(), self._find_bases, min)

    async def _find_bases(self, request: BlobRequest) -> list[Digest]:
        return self.bases

    async def add_base(self, content: bytes) -> None:
        await self.downloads.store_whole(typed_digest(content), content, lambda _: True)
        self.bases.append(typed_digest(content))

    def transfer(self, content: bytes, **changes: object) -> Transfer:
        request = replace(self.source.add(content), **{"priority": Priority.POLICY, **changes})
        return Transfer(request, self.source, limiter=self.context.limiter, delta=self.context)

    async def run(self, transfer: Transfer) -> Transfer:
        await transfer.run(self.store, self.downloads)
        assert transfer.failure is None
        digest = transfer.blob_request.digest
        with closing(await self.store.open(digest)) as reader:
            assert await reader.read(0, reader.size_bytes) == self.source.contents[digest]
        return transfer

    async def copy(self, content: bytes, **changes: object) -> Transfer:
        return await self.run(self.transfer(content, **changes))

    def after_matching(self, monkeypatch: pytest.MonkeyPatch, action: Callable[[], object]) -> None:
        match = self.context.chunker.match

        async def match_and_act(chunk_list: bytes, base_list: bytes) -> chunks.Matches:
            action()
            return await match(chunk_list, base_list)

        monkeypatch.setattr(self.context.chunker, "match", match_and_act)

    def corrupt_base(self) -> None:
        path = self.store.path(typed_digest(OLD))
        path.chmod(0o600)
        with path.open("r+b") as file:
            file.seek(300_000)
            file.write(b"corrupt")


@pytest.fixture
async def region(store: FilesystemStore) -> Region:
    region = Region(store)
    await region.add_base(OLD)
    return region


def reused_bytes(transfer: Transfer) -> int:
    return transfer.by_source.reused.total()


@pytest.mark.parametrize(
    "changes",
    [{}, {"priority": Priority.PREFETCH, "reason": TransferReason(TransferCause.WARMING)}, {"parts": b""}],
    ids=["rule", "image replicate", "no part digests"],
)
async def test_only_the_changed_bytes_are_sent(region: Region, changes: dict[str, object]) -> None:
    transfer = await region.copy(NEW, **changes)
    assert 20_000 < transfer.received_bytes < 40_000
    assert reused_bytes(transfer) == len(NEW) - transfer.received_bytes
    assert 0 < transfer.by_source.chunk_lists[STORE] < len(NEW) / 100


@pytest.mark.parametrize("cause", [TransferCause.SECOND_COPY, TransferCause.PULL])
async def test_blob_that_a_push_or_pull_needs_is_sent_whole(region: Region, cause: TransferCause) -> None:
    transfer = await region.copy(NEW, priority=Priority.PREFETCH, reason=TransferReason(cause))
    assert (transfer.received_bytes, region.source.listed_bytes) == (len(NEW), 0)


async def test_scattered_changes_share_requests(region: Region) -> None:
    scattered = b"changed".join(OLD[start : start + 16_000] for start in range(0, len(OLD), 16_000))
    transfer = await region.copy(scattered)
    assert transfer.received_bytes < len(scattered) / 3
    assert sum(map(len, region.source.gap_requests)) > 120
    assert len(region.source.gap_requests) + len(region.source.requests) <= 2 * transfer.download.spans.count


@pytest.mark.parametrize(("direction", "expected_reads"), [(1, 1), (-1, 64)], ids=["same order", "reversed"])
async def test_base_is_read_once_in_any_order_of_the_matches(direction: int, expected_reads: int) -> None:
    size = 16 * 1024
    base_starts = range(0, MIB, size)[::direction]
    matches = [chunks.Match(number * size, (number + 1) * size, start) for number, start in enumerate(base_starts)]
    reader = AsyncMock()
    reader.read.side_effect = lambda offset, count: OLD[offset : offset + count]

    base = delta._BaseReader(reader, matches)
    for start in base_starts:
        assert [block async for block in base.read_next()] == [OLD[start : start + size]]
    counts = [call.args[1] for call in reader.read.call_args_list]
    assert (len(counts), sum(counts)) == (expected_reads, MIB)


async def test_bandwidth_limit_counts_the_list_and_the_gaps(region: Region) -> None:
    limiter = CountingLimiter()
    region.context = replace(region.context, limiter=limiter)
    transfer = await region.copy(NEW)
    assert transfer.received_bytes + transfer.by_source.chunk_lists.total() <= limiter.acquired_bytes < len(NEW) / 20


@pytest.mark.parametrize("is_similar", [True, False])
async def test_sample_decides_whether_a_large_blob_is_listed(
    region: Region, monkeypatch: pytest.MonkeyPatch, is_similar: bool
) -> None:
    monkeypatch.setattr(delta, "MAX_UNSAMPLED_BYTES", MIB)
    monkeypatch.setattr(delta, "MAX_LISTED_RANGES", 8)
    content = noise(MIB, "start") + (OLD[MIB:] if is_similar else noise(MIB, "end"))
    transfer = await region.copy(content)
    assert region.source.listed_bytes == len(content) // 8 + is_similar * len(content)
    assert reused_bytes(transfer) == pytest.approx(is_similar * MIB, rel=0.02)


@pytest.mark.parametrize(("footer", "is_listed"), [(b"", False), (b"STARGZ" + bytes(13), True)])
async def test_gzip_is_compared_only_if_it_is_estargz(region: Region, footer: bytes, is_listed: bool) -> None:
    region.bases.clear()
    await region.add_base(gzip.compress(OLD, 0) + footer)
    await region.copy(gzip.compress(NEW, 0) + footer)
    assert bool(region.source.listed_bytes) == is_listed


@pytest.mark.parametrize("cause", ["reader", "timeout"])
async def test_transfer_stops_waiting_for_a_slow_list(
    region: Region, monkeypatch: pytest.MonkeyPatch, cause: str
) -> None:
    region.source.may_list.clear()
    monkeypatch.setattr("replication.fetch.transfer.RECHECK_SECONDS", 0.01)
    transfer = region.transfer(NEW)
    running = asyncio.create_task(region.run(transfer))
    await until(lambda: region.source.listed_bytes)
    assert not region.source.requests

    if cause == "reader":
        transfer.subscribe(0, len(NEW))
    else:
        transfer._delta._wait_until -= delta.MAX_WAIT_SECONDS
    await running
    assert (transfer.received_bytes, reused_bytes(transfer)) == (len(NEW), 0)


async def test_corrupt_base_only_matches_less(region: Region) -> None:
    region.corrupt_base()
    transfer = await region.copy(NEW)
    assert transfer.received_bytes < 50_000
    assert not transfer.bad_sources


@pytest.mark.parametrize("failure", ["corrupt base", "deleted base", "short list", "broken list", "refused ranges"])
async def test_failure_ends_in_the_right_blob_and_blames_no_source(
    region: Region, monkeypatch: pytest.MonkeyPatch, failure: str
) -> None:
    if failure == "corrupt base":
        region.after_matching(monkeypatch, region.corrupt_base)
    elif failure == "deleted base":
        region.after_matching(monkeypatch, region.store.path(typed_digest(OLD)).unlink)
    elif failure == "refused ranges":
        region.source.refuses_gaps = True
    else:
        removed_bytes = chunks.RECORD.size if failure == "short list" else 1
        region.source.edit_list = lambda records: records[:-removed_bytes]

    transfer = await region.copy(NEW)
    assert transfer.received_bytes > 100_000
    assert reused_bytes(transfer) == max(0, len(NEW) - transfer.received_bytes)
    assert not transfer.bad_sources
    assert transfer.source_errors.keys() <= {FailureCause.OVERTAKEN}
    assert not transfer.part_digests_discarded


async def test_blob_without_part_digests_is_fetched_whole_after_a_mismatch(
    region: Region, monkeypatch: pytest.MonkeyPatch
) -> None:
    region.after_matching(monkeypatch, region.corrupt_base)
    failed = region.transfer(NEW, parts=b"")
    await failed.run(region.store, region.downloads)
    assert isinstance(failed.failure, TransferCorrupt)
    assert (failed.bad_sources, reused_bytes(failed)) == (set(), 0)

    assert (await region.copy(NEW, parts=b"")).received_bytes == len(NEW)


async def test_other_source_replaces_one_that_sends_corrupt_gaps(region: Region) -> None:
    region.source.corrupt.add(STORE)
    transfer = await region.copy(NEW, sources=(STORE, OTHER))
    assert OTHER in transfer.used_sources - transfer.bad_sources
