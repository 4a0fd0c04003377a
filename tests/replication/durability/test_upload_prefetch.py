"""Tests that prefetches of remote uploads are bounded, resumable, and deleted when they are no longer needed."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from consensus.model.names import StoreId
from node.storage.filesystem import FilesystemStore
from node.storage.uploads import FilesystemUploads
from replication.durability import upload_prefetch
from replication.durability.upload_prefetch import UploadPrefetcher
from replication.fetch.sources import BlobRequest
from replication.peers.directory import PeerUnreachable, UploadEnded
from replication.peers.messages import RemoteUpload
from tests.support.content import MIB, noise
from tests.support.storage.parts_suite import fact_of
from tests.support.storage.suite import STORE_ID, Stores, push
from tests.support.virtual_time import on_virtual_time_with_threads
from tests.support.waiting import until

LAYER = noise(3 * MIB, 3)
UPLOAD = RemoteUpload("eu", "team/app", "one")


class FakePeer:
    """Acts as both the peer that has the growing uploads and the fetcher, which only records its requests."""

    def __init__(self) -> None:
        self.content: dict[str, bytes] = {}
        self.failures = 0
        self.requested_offsets: list[int] = []
        self.prefetched: list[tuple[BlobRequest, asyncio.Task[None] | None]] = []
        self._blocking_tasks: dict[object, asyncio.Task[None]] = {}

    @asynccontextmanager
    async def stream_upload(self, remote_upload: RemoteUpload, start: int) -> AsyncIterator[AsyncIterator[bytes]]:
        self.requested_offsets.append(start)
        await asyncio.sleep(0.001)
        if self.failures:
            self.failures -= 1
            raise PeerUnreachable("temporary failure")
        if remote_upload.token not in self.content:
            raise UploadEnded("the upload has ended")
        rest = self.content[remote_upload.token][start:]

        async def chunks() -> AsyncIterator[bytes]:
            for at in range(0, len(rest), 100_000):
                yield rest[at : at + 100_000]

        yield chunks()

    async def store_of(self, member: str) -> StoreId | None:
        return StoreId("e" * 32)

    def prefetch(self, requests: list[BlobRequest]) -> None:
        self.prefetched += [(each, self._blocking_tasks.get(each.digest)) for each in requests]

    def delay_until(self, digest: object, task: asyncio.Task[None]) -> None:
        self._blocking_tasks[digest] = task


@pytest.fixture
def store(tmp_path: Path) -> Iterator[FilesystemStore]:
    store = FilesystemStore.at(tmp_path / "blobs", store_id=STORE_ID, min_free_bytes=0)
    yield store
    store.close()


@asynccontextmanager
async def running_prefetch(
    store: FilesystemStore,
) -> AsyncIterator[tuple[FakePeer, UploadPrefetcher, FilesystemUploads]]:
    peer = FakePeer()
    uploads = FilesystemUploads.open(store.directory.parent / "upload-mirrors", store, incarnation="1")
    prefetch = UploadPrefetcher(peer, uploads, store, peer)
    try:
        yield peer, prefetch, uploads
    finally:
        await prefetch.close()


def prefetched_contents(store: FilesystemStore) -> list[bytes]:
    return [file.read_bytes() for file in (store.directory.parent / "upload-mirrors").glob("*/data")]


def request_for(content: bytes) -> BlobRequest:
    descriptor = fact_of(content)
    return BlobRequest(descriptor.digest, descriptor.size_bytes, (StoreId("e" * 32),), descriptor.parts)


async def test_finished_prefetch_is_handed_to_fetcher(store: FilesystemStore, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(upload_prefetch, "RETRY_SECONDS", 0.01)
    monkeypatch.setattr(upload_prefetch, "DRAIN_SECONDS", 20.0)
    async with running_prefetch(store) as (peer, prefetch, _):
        peer.content["one"], peer.failures = LAYER[:MIB], 2
        assert prefetch.start(UPLOAD)
        assert prefetch.start(UPLOAD)
        await until(lambda: prefetch.stored_bytes == MIB)
        peer.content["one"] = LAYER
        await until(lambda: prefetch.stored_bytes == len(LAYER))
        assert prefetch.active_count == 1
        del peer.content["one"]
        prefetch.finish(UPLOAD, request_for(LAYER))
        ((prefetched, finish_task),) = peer.prefetched
        assert prefetched == request_for(LAYER)
        assert finish_task
        await finish_task
        assert prefetched_contents(store) == [LAYER]
        assert prefetch.stored_bytes == prefetch.active_count == 0


async def test_prefetch_is_discarded_if_blob_is_already_stored(store: FilesystemStore) -> None:
    async with running_prefetch(store) as (peer, prefetch, uploads):
        await push(Stores(store, uploads, uploads), LAYER)
        peer.content["one"] = LAYER
        assert prefetch.start(UPLOAD)
        await until(lambda: prefetch.stored_bytes == len(LAYER))
        del peer.content["one"]
        prefetch.finish(UPLOAD, request_for(LAYER))
        finish_task = peer.prefetched[0][1]
        assert finish_task
        await finish_task
        assert not prefetched_contents(store)


@on_virtual_time_with_threads
async def test_idle_prefetch_resumes_and_later_expires(store: FilesystemStore, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(upload_prefetch, "IDLE_SECONDS", 0.1)
    async with running_prefetch(store) as (peer, prefetch, _):
        peer.content["one"] = LAYER[:MIB]
        assert prefetch.start(UPLOAD)
        await until(lambda: prefetch.stored_bytes == MIB and not prefetch.active_count)
        peer.content["one"] = LAYER
        peer.requested_offsets.clear()
        assert prefetch.start(UPLOAD)
        await until(lambda: prefetch.stored_bytes == len(LAYER) and not prefetch.active_count)
        assert peer.requested_offsets[0] == MIB
        assert prefetched_contents(store) == [LAYER]
        monkeypatch.setattr(upload_prefetch, "EXPIRY_SECONDS", -1.0)
        assert await prefetch.remove_expired() == 1
        assert prefetch.stored_bytes == 0
        assert not prefetched_contents(store)


async def test_prefetch_count_and_stored_bytes_are_bounded(
    store: FilesystemStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(upload_prefetch, "MAX_PREFETCHES", 2)
    monkeypatch.setattr(upload_prefetch, "MAX_STORED_BYTES", 4 * MIB)
    async with running_prefetch(store) as (peer, prefetch, _):
        peer.content = {"one": LAYER, "two": LAYER, "three": LAYER}
        assert [prefetch.start(RemoteUpload("eu", "team/app", token)) for token in peer.content] == [True, True, False]
        await until(lambda: not prefetch.active_count)
        assert 4 * MIB <= prefetch.stored_bytes <= 4 * MIB + 200_000
        assert not prefetch.start(RemoteUpload("eu", "team/app", "three"))
