"""Tests for reading a blob while its download is aborted, replaced or committed.

A scripted replicator sends progress messages over a real socket, and the files are real too.
"""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path

import pytest

from chaos.harness.images import digest_of
from consensus.model.names import Digest
from consensus.system import clock, entropy
from node.registry.remote.progress import ProgressFanout
from node.registry.remote.reader import DownloadReader
from node.replicator.rpc import (
    CONNECT_TIMEOUT_SECONDS,
    RangeProgress,
    ReplicatorClient,
)
from node.runtime.ipc_calls import ipc_stream, serve_calls
from node.storage.downloads import FilesystemDownloads
from node.storage.filesystem import FilesystemStore
from replication.fetch.sources import BlobRequest, TransferAborted
from tests.support.content import noise
from tests.support.gateway.node import STORE_ID
from tests.support.waiting import TIMEOUT_SECONDS, until

SIZE = 3000


class ScriptedReplicator:
    """A scripted replicator and its downloads.

    Queued messages go to the current subscriber. None ends the stream, as if the replicator had restarted.
    """

    def __init__(self, blobs: FilesystemStore, downloads: Path, content: bytes) -> None:
        self.messages = asyncio.Queue[RangeProgress | None]()
        self.subscribed = asyncio.Event()
        self.content = content
        self._blobs = blobs
        self._downloads = downloads

    def create_download(self, content: bytes) -> str:
        """Create a download that contains `content`, and return its ID."""
        name = entropy.new_uuid()
        (self._downloads / name).mkdir()
        (self._downloads / name / "data").write_bytes(content)
        return name

    def commit_download(self, download_id: str) -> None:
        self._blobs.adopt(self._downloads / download_id / "data", Digest.parse(digest_of(self.content)), SIZE)
        self.remove_download(download_id)

    def remove_download(self, download_id: str) -> None:
        shutil.rmtree(self._downloads / download_id)

    def send(self, *messages: RangeProgress | None) -> None:
        for message in messages:
            self.messages.put_nowait(message)

    @ipc_stream()
    async def subscribe(self, request: BlobRequest, start: int, stop: int) -> AsyncGenerator[RangeProgress]:
        self.subscribed.set()
        while message := await self.messages.get():
            yield message


@asynccontextmanager
async def open_reader(
    blobs: Path, directory: Path, seed: str
) -> AsyncIterator[tuple[ScriptedReplicator, DownloadReader]]:
    """Yield a scripted replicator, and a reader for the whole of a blob that is not in the local store."""
    (directory / "downloads").mkdir()
    content = noise(SIZE, seed)
    blob_request = BlobRequest(Digest.parse(digest_of(content)), SIZE, ())
    with closing(FilesystemStore.at(blobs, store_id=STORE_ID, min_free_bytes=0)) as store:
        replicator = ScriptedReplicator(store, directory / "downloads", content)
        downloads = FilesystemDownloads(directory / "downloads", store, incarnation="test")
        server = serve_calls(replicator, directory / "socket")
        async with asyncio.timeout(TIMEOUT_SECONDS), server:
            client = ReplicatorClient(directory / "socket")
            with closing(
                DownloadReader(ProgressFanout(client.subscribe), store, downloads, blob_request, start=0, stop=SIZE)
            ) as reader:
                yield replicator, reader
            await client.close()


async def wait_for_download(reader: DownloadReader, download_id: str) -> None:
    """Wait until the reader has switched to the given download."""
    await until(lambda: reader._download_id == download_id)


@pytest.mark.parametrize("restart", [False, True])
async def test_partly_read_download_is_never_continued_from_another_copy(
    shared_blobs_dir: Path, tmp_path: Path, *, restart: bool
) -> None:
    async with open_reader(shared_blobs_dir, tmp_path, f"otherwise {restart}") as (replicator, reader):
        wrong = noise(SIZE, "wrong")
        first, other = replicator.create_download(wrong), replicator.create_download(replicator.content)
        replicator.send(RangeProgress(first, 1000))
        assert await reader.read(0, 2000) == wrong[:1000]
        replicator.commit_download(other)
        replicator.send(*([None] if restart else []), RangeProgress("" if restart else other, SIZE, is_complete=True))
        with pytest.raises(TransferAborted, match="replaced by another copy" if restart else "download restarted"):
            await reader.read(1000, 2000)


async def test_partly_read_download_is_never_continued_from_another_download(
    shared_blobs_dir: Path, tmp_path: Path
) -> None:
    async with open_reader(shared_blobs_dir, tmp_path, "two") as (replicator, reader):
        wrong = noise(SIZE, "wrong")
        first, other = replicator.create_download(wrong), replicator.create_download(replicator.content)
        replicator.send(RangeProgress(first, 1000))
        assert await reader.read(0, 2000) == wrong[:1000]
        replicator.send(None, RangeProgress(other, 2000))
        with pytest.raises(TransferAborted, match="download restarted after part of the blob had been sent"):
            await reader.read(1000, 2000)


async def test_reading_continues_after_download_is_committed(shared_blobs_dir: Path, tmp_path: Path) -> None:
    async with open_reader(shared_blobs_dir, tmp_path, "becomes") as (replicator, reader):
        download = replicator.create_download(replicator.content)
        replicator.send(RangeProgress(download, 1000))
        received = await reader.read(0, 2000)
        replicator.commit_download(download)
        replicator.send(None, RangeProgress("", SIZE, is_complete=True))
        assert received + await reader.read(len(received), SIZE) == replicator.content


async def test_unread_download_is_replaced_from_its_start(shared_blobs_dir: Path, tmp_path: Path) -> None:
    async with open_reader(shared_blobs_dir, tmp_path, "place") as (replicator, reader):
        first, other = replicator.create_download(noise(SIZE, "wrong")), replicator.create_download(replicator.content)
        replicator.send(RangeProgress(first, 1000))
        await reader.wait_readable(0)
        replicator.send(None, RangeProgress(other, 0))
        await wait_for_download(reader, other)
        reading = asyncio.create_task(reader.read(0, SIZE))
        await asyncio.sleep(0)
        assert not reading.done()
        replicator.send(RangeProgress(other, 500))
        assert await reading == replicator.content[:500]


@pytest.mark.parametrize("known", [False, True])
async def test_removed_download_is_not_read(shared_blobs_dir: Path, tmp_path: Path, *, known: bool) -> None:
    async with open_reader(shared_blobs_dir, tmp_path, f"ended {known}") as (replicator, reader):
        if known:
            replicator.send(RangeProgress(replicator.create_download(noise(SIZE, "wrong")), 1000))
            await reader.wait_readable(0)
        ended, whole = replicator.create_download(replicator.content), replicator.create_download(replicator.content)
        replicator.remove_download(ended)
        replicator.send(RangeProgress(ended, 700), RangeProgress(ended, 800))
        await wait_for_download(reader, ended)
        reading = asyncio.create_task(reader.read(0, SIZE))
        await asyncio.wait([reading], timeout=0.2)
        assert not reading.done()
        replicator.commit_download(whole)
        replicator.send(RangeProgress(whole, SIZE, is_complete=True))
        assert await reading == replicator.content


async def test_download_committed_before_opening_is_read_from_store(shared_blobs_dir: Path, tmp_path: Path) -> None:
    async with open_reader(shared_blobs_dir, tmp_path, "soon") as (replicator, reader):
        download = replicator.create_download(replicator.content)
        replicator.commit_download(download)
        replicator.send(RangeProgress(download, 0))
        await wait_for_download(reader, download)
        replicator.send(RangeProgress(download, SIZE, is_complete=True))
        assert await reader.read(0, SIZE) == replicator.content


async def test_reader_that_has_read_nothing_accepts_any_complete_copy(shared_blobs_dir: Path, tmp_path: Path) -> None:
    async with open_reader(shared_blobs_dir, tmp_path, "however") as (replicator, reader):
        wrong, other = replicator.create_download(noise(SIZE, "wrong")), replicator.create_download(replicator.content)
        replicator.send(RangeProgress(wrong, 0))
        await wait_for_download(reader, wrong)
        replicator.commit_download(other)
        replicator.send(RangeProgress("", SIZE, is_complete=True))
        assert await reader.read(0, SIZE) == replicator.content


async def test_process_pause_does_not_time_out_subscription(
    shared_blobs_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with open_reader(shared_blobs_dir, tmp_path, "still") as (replicator, reader):
        replicator.send(RangeProgress(replicator.create_download(replicator.content), SIZE))
        reading = asyncio.create_task(reader.read(0, SIZE))
        await replicator.subscribed.wait()
        replicator.subscribed.clear()
        # Simulate a pause: the clocks jump past the timeout before the first message is received.
        loop = asyncio.get_running_loop()
        loop_time, monotonic, pause_seconds = loop.time, clock.monotonic, CONNECT_TIMEOUT_SECONDS + 1
        monkeypatch.setattr(loop, "time", lambda: loop_time() + pause_seconds)
        monkeypatch.setattr(clock, "monotonic", lambda: monotonic() + pause_seconds)
        assert await reading == replicator.content
        assert not replicator.subscribed.is_set(), "the reader subscribed again"


async def test_long_waiting_reader_survives_replicator_restart(
    shared_blobs_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The reconnect timeout starts at the disconnect, not at the last message, which may be seconds old."""
    monkeypatch.setattr("node.registry.remote.reader.CONNECT_TIMEOUT_SECONDS", 0.0)
    async with open_reader(shared_blobs_dir, tmp_path, "queue") as (replicator, reader):
        first = replicator.create_download(b"")
        replicator.send(RangeProgress(first, 0))
        await wait_for_download(reader, first)
        replicator.send(None, RangeProgress(replicator.create_download(replicator.content), SIZE))
        assert await reader.read(0, SIZE) == replicator.content
