"""A download adopts the correct parts of a prefetched upload, and uploads are readable as they grow."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from consensus.model import parts
from node.storage import upload_tail
from node.storage.downloads import FilesystemDownloads
from node.storage.filesystem import FilesystemStore
from node.storage.upload_tail import UploadTails
from node.storage.uploads import BATCH_BYTES, FilesystemUploads
from replication.stores import UploadNotFound
from tests.support.content import noise, typed_digest
from tests.support.storage.downloads import PIECE, fill
from tests.support.storage.parts_suite import fact_of
from tests.support.storage.suite import ANY_IDLE_TIME, STORE_ID, stored_digests

pytestmark = pytest.mark.usefixtures("small_pieces")

CONTENT = noise(6 * PIECE + 77, 5)


@pytest.fixture
def store(tmp_path: Path) -> Iterator[FilesystemStore]:
    store = FilesystemStore.at(tmp_path / "blobs", store_id=STORE_ID, min_free_bytes=0)
    yield store
    store.close()


def open_prefetches(store: FilesystemStore, incarnation: str = "1") -> FilesystemUploads:
    return FilesystemUploads.open(store.directory.parent / "upload-mirrors", store, incarnation=incarnation)


def open_downloads(store: FilesystemStore) -> FilesystemDownloads:
    directory = store.directory.parent
    return FilesystemDownloads(directory / "downloads", store, incarnation="1", uploads=directory / "upload-mirrors")


async def leave_prefetch(store: FilesystemStore, content: bytes, incarnation: str = "1") -> None:
    """Leave a prefetch of a remote upload that has received `content` so far."""
    upload = await open_prefetches(store, incarnation).begin()
    await upload.write(content)
    await upload.suspend()


def prefetch_count(store: FilesystemStore) -> int:
    return len(list((store.directory.parent / "upload-mirrors").iterdir()))


CUTS = (1023, 1024, 1500, PIECE, PIECE + 1, 2 * PIECE, 3 * PIECE + 2000, 6 * PIECE, 6 * PIECE + 70, len(CONTENT))


@pytest.mark.slow
@pytest.mark.parametrize("size", [3 * PIECE, len(CONTENT)])
@pytest.mark.parametrize("cut", CUTS)
async def test_download_adopts_the_prefetched_prefix(store: FilesystemStore, cut: int, size: int) -> None:
    content = CONTENT[:size]
    fact = fact_of(content)
    await leave_prefetch(store, content[:cut])
    download = await open_downloads(store).open_download(fact.digest, fact.size_bytes, fact.parts)
    received = min(cut, size)
    # A prefetch that is shorter than the first part cannot be matched to a blob.
    assert download.pieces.received_bytes == (received if cut >= 1024 else 0)
    assert download.pieces.verified_extent(0) == (
        received if received == size else parts.part_start(parts.part_at(received))
    )
    assert prefetch_count(store) == (cut < 1024)
    await fill(download, *range(download.pieces.count), content=content)
    assert await download.commit(fact.digest) == size
    await download.discard()
    assert await stored_digests(store) == {fact.digest}


@pytest.mark.parametrize("wrong", [0, 1024, PIECE + 5, 3 * PIECE + 2000, 6 * PIECE + 1, len(CONTENT) - 1])
async def test_download_adopts_only_the_parts_before_a_mismatch(store: FilesystemStore, wrong: int) -> None:
    fact = fact_of(CONTENT)
    await leave_prefetch(store, CONTENT[:wrong] + bytes([CONTENT[wrong] ^ 1]) + CONTENT[wrong + 1 :])
    download = await open_downloads(store).open_download(fact.digest, fact.size_bytes, fact.parts)
    assert (
        download.pieces.received_bytes == download.pieces.verified_extent(0) == parts.part_start(parts.part_at(wrong))
    )
    await fill(download, *range(download.pieces.count), content=CONTENT)
    await download.commit(fact.digest)
    await download.discard()
    assert await stored_digests(store) == {fact.digest}


async def test_unrelated_stale_or_excess_prefetch_data_is_not_adopted(store: FilesystemStore) -> None:
    await leave_prefetch(store, noise(len(CONTENT), 9))
    await leave_prefetch(store, CONTENT, incarnation="before power was lost")
    fact = fact_of(CONTENT)
    download = await open_downloads(store).open_download(fact.digest, fact.size_bytes, fact.parts)
    assert download.pieces.received_bytes == 0
    await download.discard()
    await leave_prefetch(store, CONTENT + b"more")
    download = await open_downloads(store).open_download(fact.digest, fact.size_bytes, fact.parts)
    assert download.pieces.verified_extent(0) == 6 * PIECE
    await download.discard()
    assert prefetch_count(store) == 2
    assert await open_prefetches(store).remove_expired(ANY_IDLE_TIME) == 2


async def test_locked_prefetch_is_not_adopted(store: FilesystemStore) -> None:
    upload = await open_prefetches(store).begin()
    await upload.write(CONTENT)
    await upload.suspend()
    upload = await open_prefetches(store).resume(upload.upload_id)
    fact = fact_of(CONTENT)
    download = await open_downloads(store).open_download(fact.digest, fact.size_bytes, fact.parts)
    assert download.pieces.received_bytes == 0
    await download.discard()
    await upload.suspend()


async def test_upload_is_readable_while_it_grows(store: FilesystemStore, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(upload_tail, "POLL_SECONDS", 0.001)
    uploads, tails = open_prefetches(store), UploadTails(store.directory.parent / "upload-mirrors", store)
    upload = await uploads.begin()
    await upload.write(bytes(BATCH_BYTES))
    first_reader = await tails.reader(upload.upload_id, BATCH_BYTES, 0.0)
    assert first_reader.size_bytes == BATCH_BYTES
    first_reader.close()
    waiting = asyncio.create_task(tails.reader(upload.upload_id, BATCH_BYTES, 3600.0))
    await upload.write(CONTENT)
    await upload.suspend()
    reader = await waiting
    assert await reader.read(BATCH_BYTES, len(CONTENT)) == CONTENT[: reader.size_bytes - BATCH_BYTES] != b""
    reader.close()
    waiting = asyncio.create_task(tails.reader(upload.upload_id, upload.offset, 3600.0))
    upload = await uploads.resume(upload.upload_id)
    await asyncio.sleep(0.01)  # Usually lets the reader start waiting. The result is the same if it has not.
    await upload.commit(typed_digest(bytes(BATCH_BYTES) + CONTENT))
    with pytest.raises(UploadNotFound):
        await waiting
    for name in (upload.upload_id, "../../blobs", ""):
        with pytest.raises(UploadNotFound):
            await tails.reader(name, 0, 1.0)
    prefetches = f"{store.directory.parent}/upload-mirrors/"
    assert not [name for name in os.listdir("/proc/self/fd") if prefetches in _target(name)]


def _target(descriptor: str) -> str:
    try:
        return os.readlink(f"/proc/self/fd/{descriptor}")
    except FileNotFoundError:
        return ""
