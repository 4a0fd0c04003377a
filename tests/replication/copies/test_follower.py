"""Followed uploads arrive within the limits, are resumable, and are deleted when they are no longer needed."""

import asyncio
from contextlib import aclosing, asynccontextmanager, closing

import pytest

from consensus.model.policy import BandwidthLimit
from consensus.system import clock
from node.storage.uploads import FilesystemUploads
from replication.copies import follower
from replication.copies.follower import UploadFollower
from replication.fetch.sources import BlobRequest
from replication.peers.directory import PeerUnreachable, UploadEnded
from replication.peers.link import FIRST_BYTES
from replication.peers.messages import RemoteUpload
from tests.support.content import MIB, noise
from tests.support.replication.fetching import EU, bandwidth_limiter, empty_store
from tests.support.storage.parts_suite import fact_of
from tests.support.storage.suite import Stores, push
from tests.support.virtual_time import on_virtual_time_with_threads
from tests.support.waiting import until

LAYER = noise(3 * MIB, 3)
BLOB = BlobRequest(fact_of(LAYER).digest, len(LAYER), (EU,), fact_of(LAYER).parts)
UPLOAD = RemoteUpload("eu", "team/app", "one")
LIMIT = BandwidthLimit(bytes_per_second=MIB, sources=("eu",), targets=("us",))
ROUND_TRIP_SECONDS = 0.05


class FakePeer:
    """A member whose uploads are `content`, by their ids."""

    def __init__(self, content):
        self.content = {"one": content}
        self.failures = 0
        self.requests = []
        self.in_flight = self.peak_in_flight = 0
        self.delaying_task = None

    async def store_of(self, member):
        return EU

    async def upload_size(self, upload, min_bytes):
        size_bytes = len(await self._content_of(upload))
        await asyncio.sleep(1 if size_bytes < min_bytes else 0)
        return size_bytes

    async def read_upload(self, upload, start, stop):
        self.requests.append(range(start, stop))
        self.in_flight += 1
        self.peak_in_flight = max(self.in_flight, self.peak_in_flight)
        try:
            return (await self._content_of(upload))[start:stop]
        finally:
            self.in_flight -= 1

    async def _content_of(self, upload):
        await asyncio.sleep(ROUND_TRIP_SECONDS)
        if self.failures:
            self.failures -= 1
            raise PeerUnreachable("temporary failure")
        if upload.token not in self.content:
            raise UploadEnded("the upload has ended")
        return self.content[upload.token]

    def delay_until(self, digest, task):
        self.delaying_task = task


@pytest.fixture
def store(tmp_path):
    with closing(empty_store(tmp_path)) as store:
        yield store


@asynccontextmanager
async def following(store, peer, limiter=None):
    uploads = FilesystemUploads.open(store.directory.parent / "upload-mirrors", store, incarnation="1")
    subject = UploadFollower(peer, limiter or bandwidth_limiter(), uploads, store, peer.delay_until)
    try:
        yield subject
    finally:
        await subject.close()


def followed_contents(store):
    return [file.read_bytes() for file in (store.directory.parent / "upload-mirrors").glob("*/data")]


@on_virtual_time_with_threads
async def test_growing_upload_is_followed_through_failures_and_left_to_the_fetcher(store):
    peer = FakePeer(LAYER[:MIB])
    peer.failures = 2
    async with following(store, peer) as subject:
        followed = subject.start(UPLOAD)
        assert subject.start(UPLOAD) is followed
        async with aclosing(followed.progress()) as updates:
            async for received_bytes in updates:
                if received_bytes == MIB:
                    peer.content["one"] = LAYER
                if received_bytes == len(LAYER):
                    subject.finish(UPLOAD, BLOB)

        await peer.delaying_task
        assert followed_contents(store) == [LAYER]
        assert (subject.stored_bytes, peer.in_flight, sum(map(len, peer.requests))) == (0, 0, len(LAYER))


@on_virtual_time_with_threads
async def test_data_is_discarded_if_the_blob_is_already_stored(store):
    peer = FakePeer(LAYER)
    async with following(store, peer) as subject:
        await push(Stores(store, subject._uploads, subject._uploads), LAYER)
        subject.start(UPLOAD)
        await until(lambda: subject.stored_bytes == len(LAYER))
        subject.finish(UPLOAD, BLOB)
        await peer.delaying_task
        assert not followed_contents(store)


@on_virtual_time_with_threads
async def test_idle_upload_resumes_and_later_expires(store, monkeypatch):
    peer = FakePeer(LAYER[:MIB])
    async with following(store, peer) as subject:
        await subject.start(UPLOAD).task
        assert sum(map(len, peer.requests)) == MIB  # No request waits for data, long after it has got its bandwidth.

        peer.content["one"] = LAYER
        peer.requests.clear()
        await subject.start(UPLOAD).task
        assert peer.requests[0].start == MIB
        assert followed_contents(store) == [LAYER]

        monkeypatch.setattr(follower, "EXPIRY_SECONDS", -1.0)
        assert await subject.remove_expired() == 1
        assert (subject.stored_bytes, followed_contents(store)) == (0, [])


@on_virtual_time_with_threads
async def test_uploads_and_stored_bytes_are_bounded(store, monkeypatch):
    monkeypatch.setattr(follower, "MAX_FOLLOWED", 2)
    monkeypatch.setattr(follower, "MAX_STORED_BYTES", 4 * MIB)
    peer = FakePeer(LAYER)
    peer.content |= {"two": LAYER, "three": LAYER}
    async with following(store, peer, bandwidth_limiter(LIMIT)) as subject:
        first, second, third = (subject.start(RemoteUpload("eu", "team/app", token)) for token in peer.content)
        await asyncio.wait([first.task, second.task])
        assert 4 * MIB <= subject.stored_bytes <= 4 * MIB + 300_000
        assert third is subject.start(RemoteUpload("eu", "team/app", "three")) is None


@on_virtual_time_with_threads
async def test_limit_applies_to_a_running_upload_until_it_is_removed(store):
    peer, limiter = FakePeer(LAYER), bandwidth_limiter(LIMIT)
    async with following(store, peer, limiter) as subject:
        started_at = clock.monotonic()
        subject.start(UPLOAD)
        await until(lambda: subject.stored_bytes >= MIB)
        assert clock.monotonic() - started_at > 0.9
        assert max(map(len, peer.requests)) == MIB // 16

        limiter.configure([], 0)
        await until(lambda: subject.stored_bytes == len(LAYER))
        assert clock.monotonic() - started_at < 2
        assert 1 < peer.peak_in_flight <= follower.MAX_SLICES


@on_virtual_time_with_threads
async def test_distant_upload_starts_within_the_limit_of_its_link(store):
    peer = FakePeer(LAYER)
    async with following(store, peer) as subject:
        subject.start(UPLOAD)
        await asyncio.sleep(1.5 * ROUND_TRIP_SECONDS)
        assert sum(map(len, peer.requests)) == FIRST_BYTES
        await until(lambda: subject.stored_bytes == len(LAYER))
