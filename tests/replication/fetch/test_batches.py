"""Tests that small background copies take few requests, and fall back to ordinary transfers."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace

import pytest

from consensus.model.names import Digest, StoreId
from consensus.model.policy import BandwidthLimit
from node.storage import download_files, filesystem
from node.storage.downloads import FilesystemDownloads, discard_partial_copies
from node.storage.filesystem import FilesystemStore
from replication.fetch import batches
from replication.fetch.fetcher import Fetcher
from replication.fetch.outcomes import TransferRecord
from replication.fetch.ratelimit import BandwidthLimiter
from replication.fetch.sources import BlobRequest, Priority
from replication.peers.directory import PeerProtocolError
from replication.peers.link import FIRST_BYTES
from replication.peers.messages import BLOB_OMITTED, BLOB_SENT, MAX_BATCH_BLOBS, BatchedBlob, TransferReason
from replication.stores import BlobDenied, StoreFailed
from tests.support.content import noise, typed_digest
from tests.support.replication.fetching import OTHER, STORE, GatedSource, bandwidth_limiter, follow, until_idle
from tests.support.waiting import until


@dataclass
class BatchingSource(GatedSource):
    """A source that records its batches. They wait for `open_batches`, and break off after `max_blobs` blobs."""

    batches: list[Sequence[BatchedBlob]] = field(default_factory=list)
    open_batches: asyncio.Event = field(default_factory=asyncio.Event)
    max_blobs: int = MAX_BATCH_BLOBS

    def __post_init__(self) -> None:
        self.open.set()
        self.open_batches.set()

    def copies(self, count: int, size_bytes: int = 100, project: str = "team") -> list[BlobRequest]:
        requests = (self.add(noise(size_bytes, f"{project} {number}"), STORE, OTHER) for number in range(count))
        return [
            replace(request, priority=Priority.POLICY, reason=TransferReason(repository=project))
            for request in requests
        ]

    async def stream_batch(self, store: StoreId, blobs: Sequence[BatchedBlob]) -> AsyncIterator[bytes]:
        self.batches.append(blobs)
        await self.open_batches.wait()
        for blob in blobs[: self.max_blobs]:
            content = bytes(blob.size_bytes) if store in self.corrupt else self.contents[Digest.parse(blob.digest)]
            yield BLOB_OMITTED if store in self.empty else BLOB_SENT + content
        if len(blobs) > self.max_blobs:
            raise PeerProtocolError("the response ended")


@asynccontextmanager
async def batching_fetcher(
    store: FilesystemStore,
    source: BatchingSource,
    limiter: BandwidthLimiter | None = None,
    check_allowed: Callable[[Digest], None] = lambda _: None,
    is_wanted: Callable[[Digest], bool] = lambda _: True,
) -> AsyncIterator[tuple[Fetcher, list[TransferRecord]]]:
    records: list[TransferRecord] = []
    directory = store.directory.parent / "downloads"
    downloads = FilesystemDownloads(directory, store, incarnation="1", check_allowed=check_allowed)
    async with Fetcher(
        source,
        store,
        downloads,
        observe=records.append,
        limiter=limiter or bandwidth_limiter(),
        batch_source=source,
        is_wanted=is_wanted,
    ) as fetcher:
        yield fetcher, records


def has_all(store: FilesystemStore, source: BatchingSource) -> bool:
    return all(store.path(digest).read_bytes() == content for digest, content in source.contents.items())


async def test_backlog_takes_one_request_for_each_full_batch(store: FilesystemStore) -> None:
    source = BatchingSource()
    copies = source.copies(5 * MAX_BATCH_BLOBS)
    async with batching_fetcher(store, source) as (fetcher, records):
        for _ in range(2):  # The second time, the blobs are present.
            fetcher.enqueue(copies)
            fetcher.enqueue(copies)
            await until_idle(fetcher)
    assert (len(source.batches), source.requests) == (5, [])
    assert [record.outcome for record in records] == ["stored"] * len(copies)
    assert has_all(store, source)
    assert not list((store.directory.parent / "downloads").iterdir())


async def test_batches_are_pipelined_within_the_limit_and_projects_take_turns(store: FilesystemStore) -> None:
    source = BatchingSource()
    source.open_batches.clear()
    size_bytes = FIRST_BYTES // 4 // MAX_BATCH_BLOBS  # Several batches fit, in whatever order they reach the link.
    copies = [*source.copies(6 * MAX_BATCH_BLOBS, size_bytes, "flood"), *source.copies(1, size_bytes, "quiet")]
    async with batching_fetcher(store, source) as (fetcher, _):
        fetcher.enqueue(copies)
        assert copies[-1].digest in fetcher._batches.digests
        link = fetcher.limiter.link_of(STORE)
        await until(lambda: len(link._waiting) + len(source.batches) == len(fetcher._batches._tasks))
        assert len(source.batches) > 1
        assert sum(blob.size_bytes for batch in source.batches for blob in batch) <= FIRST_BYTES
        await follow(fetcher, copies[-1])  # A reader does not wait for the batch.


async def test_batches_acquire_their_bytes_from_a_bandwidth_limit(
    store: FilesystemStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    source, limiter, acquired = BatchingSource(), bandwidth_limiter(BandwidthLimit(bytes_per_second=16384)), []

    async def acquire(consumer: object, source_store: StoreId, count: int) -> None:
        acquired.append(count)

    monkeypatch.setattr(limiter, "acquire", acquire)
    async with batching_fetcher(store, source, limiter) as (fetcher, _):
        fetcher.enqueue(source.copies(30))
        await until_idle(fetcher)
    assert acquired == [1000] * 3


@pytest.mark.parametrize("fault", ["corrupt", "missing", "broken response", "no response"])
async def test_blobs_of_a_failed_batch_get_transfers(
    store: FilesystemStore, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    source = BatchingSource(
        corrupt={STORE} if fault == "corrupt" else set(),
        empty={STORE} if fault == "missing" else set(),
        max_blobs=4 if fault == "broken response" else MAX_BATCH_BLOBS,
    )
    if fault == "no response":
        monkeypatch.setattr(batches, "STALL_SECONDS", 0.01)
        source.open_batches.clear()
    async with batching_fetcher(store, source) as (fetcher, records):
        fetcher.enqueue(source.copies(10))
        await until(lambda: len(records) == 10)
    assert has_all(store, source)
    assert len({digest for _, digest in source.requests}) == (6 if fault == "broken response" else 10)


async def test_failed_batch_does_not_turn_batches_off(store: FilesystemStore) -> None:
    source = BatchingSource(max_blobs=0)
    copies = source.copies(2)
    async with batching_fetcher(store, source) as (fetcher, records):
        fetcher.enqueue(copies[:1])
        await until(lambda: records)
        fetcher.enqueue(copies[1:])
        await until(lambda: len(records) == 2)
    assert len(source.batches) == 2
    assert has_all(store, source)


@pytest.mark.parametrize("allowed_batches", [0, 1], ids=["before the request", "during the request"])
async def test_residency_rule_stops_a_batch(store: FilesystemStore, allowed_batches: int) -> None:
    source = BatchingSource()

    def check_allowed(digest: Digest) -> None:
        if len(source.batches) >= allowed_batches:
            raise BlobDenied(str(digest))

    (copy,) = source.copies(1)
    async with batching_fetcher(store, source, check_allowed=check_allowed) as (fetcher, records):
        fetcher.enqueue([copy])
        await until(lambda: records)
    assert (records[0].outcome, len(source.batches)) == ("blob_denied", allowed_batches)
    assert not store.contains(copy.digest)


async def test_blob_is_synced_before_it_is_visible(store: FilesystemStore, monkeypatch: pytest.MonkeyPatch) -> None:
    source, syncs = BatchingSource(), []
    (copy,) = source.copies(1)
    path = store.path(copy.digest)
    monkeypatch.setattr(download_files, "sync_file", lambda _: syncs.append(("file", path.exists())))
    monkeypatch.setattr(filesystem, "sync_directory", lambda directory: syncs.append((directory, path.exists())))
    async with batching_fetcher(store, source) as (fetcher, _):
        fetcher.enqueue([copy])
        await until_idle(fetcher)
    assert syncs == [("file", False), (str(path.parent), True)]


@pytest.mark.parametrize("stores_locally", [True, False])
async def test_purge_stops_a_blob_that_is_on_its_way(store: FilesystemStore, stores_locally: bool) -> None:
    store.stores_locally = stores_locally
    source = BatchingSource(empty={OTHER})
    source.open_batches.clear()
    source.open.clear()
    purged, kept = source.copies(2)
    wanted = {purged.digest, kept.digest}
    async with batching_fetcher(store, source, is_wanted=wanted.__contains__) as (fetcher, _):
        fetcher.enqueue([purged, kept])
        await until(lambda: source.batches)
        wanted.remove(purged.digest)
        discard_partial_copies(store.directory.parent, {purged.digest})
        source.open_batches.set()
        await until(lambda: not fetcher._batches._tasks)
        assert (store.contains(purged.digest), store.contains(kept.digest)) == (False, True)


async def test_files_that_a_crash_has_left_expire(store: FilesystemStore) -> None:
    directory = store.directory.parent / "downloads"
    downloads = FilesystemDownloads(directory, store, incarnation="1")
    (copy,) = BatchingSource().copies(1)
    downloads._begin_whole(copy.digest, copy.size_bytes).release()
    assert await downloads.remove_expired(3600) == 0
    assert await downloads.remove_expired(-60) == 1
    assert not list(directory.iterdir())


async def test_purge_fails_while_a_small_blob_is_being_stored(store: FilesystemStore) -> None:
    downloads = FilesystemDownloads(store.directory.parent / "downloads", store, incarnation="1")

    def purge(digest: Digest) -> bool:
        with pytest.raises(StoreFailed, match="still being downloaded"):
            discard_partial_copies(store.directory.parent, {digest})
        return False

    with pytest.raises(BlobDenied):
        await downloads.store_whole(typed_digest(b"purged"), b"purged", purge)
    assert not list((store.directory.parent / "downloads").iterdir())


async def test_a_backlog_takes_few_batches_while_a_client_waits(store: FilesystemStore) -> None:
    source = BatchingSource()
    source.open.clear()
    source.open_batches.clear()
    copies = source.copies(10 * MAX_BATCH_BLOBS)
    async with batching_fetcher(store, source) as (fetcher, _):
        reader = fetcher.subscribe(source.add(b"pulled"), 0, 1)
        fetcher.enqueue(copies)
        assert len(fetcher._batches._tasks) == batches.MAX_BATCHES_BESIDE_READERS

        reader.unsubscribe()
        fetcher.start_background()
        assert len(fetcher._batches.digests) == len(copies)
