"""The filesystem store: the shared store suite, followed by the behaviour that is specific to this store."""

import asyncio
import os
import shutil
import stat
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from consensus.model.names import StoreId
from node.storage import filesystem, uploads
from node.storage.filesystem import FilesystemStore
from node.storage.syscalls import is_cached
from node.storage.uploads import FilesystemUploads
from replication.stores import InvalidStore, StoreFailed, StoreFull, StoreUnavailable, UploadNotFound
from tests.support.content import MIB, noise, typed_digest
from tests.support.storage.file_stores import FileStores
from tests.support.storage.parts_suite import PartsSuite
from tests.support.storage.suite import (
    STORE_ID,
    MakeStores,
    StoreSuite,
    pull,
    push,
    resume_when_free,
    stored_digests,
    wait_for_count,
)

pytestmark = pytest.mark.e2e

HUGE_BYTES = 1 << 60


@pytest.fixture
def files(tmp_path: Path) -> Iterator[FileStores]:
    with FileStores(tmp_path) as files:
        yield files


class TestFilesystemStore(PartsSuite, StoreSuite):
    @pytest.fixture
    def make(self, files: FileStores) -> MakeStores:
        return files.stores


def modes(directory: Path) -> dict[str, int]:
    found = sorted(path for path in directory.rglob("*") if path.is_file())
    return {str(path.relative_to(directory)): stat.S_IMODE(path.stat().st_mode) for path in found}


@pytest.mark.parametrize("absent", [1, 2500])
async def test_present_blobs_are_listed_in_order_unless_the_store_has_vanished(files: FileStores, absent: int) -> None:
    stores = files.stores()
    first, last = await push(stores, b"first"), await push(stores, b"last")
    digests = [first, *(typed_digest(b"%d" % number) for number in range(absent)), last]
    assert await stores.blobs.present(digests) == [first, last]

    (files.data / "blobs/STORE").unlink()
    with pytest.raises(StoreUnavailable):
        await stores.blobs.present(digests)


async def test_blob_is_stored_as_one_file_with_restricted_permissions(files: FileStores) -> None:
    previous = os.umask(0o022)
    try:
        digest = await push(files.stores(), b"content")
        blob = f"blobs/sha256/{digest.hex[:2]}/{digest.hex}"
        assert modes(files.data) == {blob: 0o640, "blobs/STORE": 0o640, "uploads.table": 0o600}
        upload = await files.uploads().begin()
        await upload.write(b"more")
        await upload.suspend()
        directory = files.upload_directory(upload.upload_id)
        assert stat.S_IMODE(directory.stat().st_mode) == 0o700
        assert sorted(path.name for path in directory.iterdir()) == ["data", "state"]
    finally:
        os.umask(previous)


async def test_blobs_are_readable_after_reopening_the_store(files: FileStores) -> None:
    digest = await push(files.stores(), b"content")
    assert await pull(files.store(), digest) == b"content"


async def test_listing_in_batches_returns_every_blob(files: FileStores, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(filesystem, "_LIST_BATCH_SIZE", 3)
    stores = files.stores()
    assert await stored_digests(stores.blobs) == set()
    digests = {await push(stores, b"blob %d" % number) for number in range(20)}
    assert await stored_digests(stores.blobs) == digests


def test_directory_of_another_store_is_rejected(files: FileStores) -> None:
    files.store()
    with pytest.raises(InvalidStore, match=f"store {STORE_ID}, not of f"):
        FilesystemStore.at(files.data / "blobs", store_id=StoreId("f" * 32), min_free_bytes=0)


def test_partly_created_store_is_completed(files: FileStores) -> None:
    files.store()
    (files.data / "blobs" / "STORE").unlink()
    (files.data / "blobs" / "sha512" / "ff").rmdir()
    files.store()
    assert len(list((files.data / "blobs").glob("sha*/*"))) == 512


def test_directory_with_only_a_marker_file_is_completed(files: FileStores) -> None:
    (files.data / "blobs").mkdir()
    assert not FilesystemStore.is_initialized(files.data / "blobs")
    (files.data / "blobs" / "STORE").write_text(STORE_ID)
    files.store()
    assert FilesystemStore.is_initialized(files.data / "blobs")
    assert len(list((files.data / "blobs").glob("sha*/*"))) == 512


@pytest.mark.parametrize("restarts", [False, True])
async def test_deleted_shard_directories_are_recreated(files: FileStores, *, restarts: bool) -> None:
    stores = files.stores()
    digest = await push(stores, b"content")
    shutil.rmtree(files.data / "blobs" / "sha256")
    if restarts:
        stores = files.stores()
    assert await stored_digests(stores.blobs) == set()
    shutil.rmtree(files.data / "blobs" / "sha256")
    assert await push(stores, b"content") == digest
    assert await stored_digests(stores.blobs) == {digest}


async def test_deleted_store_is_recreated_only_if_configured(files: FileStores) -> None:
    directory, stores = files.data / "blobs", files.stores()
    with closing(
        FilesystemStore.at(directory, store_id=STORE_ID, min_free_bytes=0, recreate_if_deleted=True)
    ) as recreating:
        shutil.rmtree(directory)
        with pytest.raises(StoreFailed):
            await stored_digests(stores.blobs)
        disk = files.data / "disk"
        disk.mkdir()
        directory.symlink_to(disk)  # This is how an unmounted disk looks.
        with pytest.raises(StoreFailed):
            await stored_digests(recreating)
        assert [*disk.iterdir()] == []
        directory.unlink()
        assert await stored_digests(recreating) == set()
        shutil.rmtree(directory)
        directory.mkdir()
        assert await stored_digests(recreating) == set()
    digest = await push(stores, b"content")
    assert await stored_digests(stores.blobs) == {digest}


def test_file_in_place_of_the_store_directory_is_rejected(files: FileStores) -> None:
    (files.data / "blobs").write_text("in the way")
    with pytest.raises(StoreFailed):
        files.store()


def test_uploads_on_another_file_system_are_rejected(files: FileStores) -> None:
    store = files.store()
    other_device = next(
        (path for path in (Path("/dev/shm"), Path("/sys")) if _device(path) != _device(files.data)), None
    )
    if other_device is None:
        pytest.skip("there is only one file system")
    with pytest.raises(InvalidStore, match="same file system"):
        FilesystemUploads.open(other_device, store, incarnation="any")


def _device(path: Path) -> int:
    return path.stat().st_dev if path.exists() else 0


async def test_foreign_files_are_ignored(files: FileStores) -> None:
    stores = files.stores()
    digest = await push(stores, b"content")
    shard = files.data / "blobs" / "sha256" / digest.hex[:2]
    other = "00" if digest.hex[:2] != "00" else "01"
    for name in ("notes.txt", digest.hex + ".tmp", digest.hex[:-1], other + digest.hex[2:]):
        (shard / name).write_text("foreign")
    (files.data / "uploads" / "lost+found").mkdir()
    (files.data / "uploads" / "file").write_text("foreign")
    assert await stored_digests(stores.blobs) == {digest}
    assert (await stores.uploads.count()).total() == 0
    assert await stores.uploads.remove_expired(-3600.0) == 0


async def test_file_in_place_of_an_upload_directory_is_not_found(files: FileStores) -> None:
    stores = files.stores()
    upload = await stores.uploads.begin()
    await upload.abort()
    files.upload_directory(upload.upload_id).write_text("foreign")
    with pytest.raises(UploadNotFound):
        await stores.uploads.resume(upload.upload_id)


async def test_push_replaces_a_truncated_blob(files: FileStores) -> None:
    stores = files.stores()
    digest = await push(stores, b"content")
    path = files.data / "blobs" / "sha256" / digest.hex[:2] / digest.hex
    path.write_bytes(b"cont")
    await push(stores, b"content")
    assert await pull(stores.blobs, digest) == b"content"


async def test_push_does_not_rewrite_an_existing_blob(files: FileStores) -> None:
    stores = files.stores()
    digest = await push(stores, b"content")
    path = files.data / "blobs" / "sha256" / digest.hex[:2] / digest.hex
    before = path.stat().st_ino
    await push(stores, b"content")
    assert path.stat().st_ino == before


async def test_partly_cached_blob_is_read_completely(files: FileStores) -> None:
    content = noise(5 * MIB)
    store = files.stores().blobs
    digest = await push(files.stores(), content)
    assert isinstance(store, FilesystemStore)
    reader = await store.open(digest)
    os.posix_fadvise(reader.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    os.pread(reader.fileno(), 10, 2 * MIB)  # Only a range in the middle is now in the page cache.
    assert await reader.read(0, 5 * MIB) == content
    reader.close()


async def test_read_past_the_end_of_a_truncated_blob_fails(files: FileStores) -> None:
    stores = files.stores()
    digest = await push(stores, noise(MIB))
    reader = await stores.blobs.open(digest)
    os.truncate(files.data / "blobs" / "sha256" / digest.hex[:2] / digest.hex, 1000)
    assert len(await reader.read(0, 1000)) == 1000
    with pytest.raises(StoreFailed):
        await reader.read(1000, 1)
    reader.close()


async def test_low_free_space_rejects_uploads_but_allows_pulls(files: FileStores) -> None:
    digest = await push(files.stores(), b"content")
    begun = await files.uploads().begin()
    await begun.suspend()
    uploads = files.uploads(min_free_bytes=HUGE_BYTES)
    with pytest.raises(StoreFull):
        await uploads.begin()
    assert await pull(files.store(min_free_bytes=HUGE_BYTES), digest) == b"content"
    upload = await uploads.resume(begun.upload_id)
    await upload.write(b"more")
    with pytest.raises(StoreFull):
        await upload.commit(typed_digest(b"more"))
    upload = await uploads.resume(begun.upload_id)
    assert upload.offset == 0
    await upload.write(b"more")
    with pytest.raises(StoreFull):
        await upload.suspend()
    assert upload.offset == 0
    upload = await uploads.resume(begun.upload_id)
    with pytest.raises(StoreFull):
        await upload.write(noise(2 * MIB))
    with pytest.raises(StoreFull):
        await upload.write(b"and again")
    await upload.suspend()
    upload = await uploads.resume(begun.upload_id)
    assert upload.offset == 0
    await upload.abort()


async def test_cancelled_begin_or_resume_leaves_no_lock(files: FileStores) -> None:
    stores = files.stores()
    digest = await push(stores, b"content")
    upload = await stores.uploads.begin()
    await upload.suspend()
    for steps in range(4):
        begin_task = asyncio.create_task(stores.uploads.begin())
        resume_task = asyncio.create_task(stores.uploads.resume(upload.upload_id))
        for _ in range(steps):
            await asyncio.sleep(0)
        for task in (begin_task, resume_task):
            task.cancel()
        begun, resumed = await asyncio.gather(begin_task, resume_task, return_exceptions=True)
        for result in (begun, resumed):
            if not isinstance(result, BaseException):
                await result.suspend()
        again = await resume_when_free(stores.other_uploads, upload.upload_id)
        await again.suspend()
        if not isinstance(begun, BaseException):
            await begun.abort()
    await wait_for_count(stores.other_uploads, 1)
    assert await pull(stores.blobs, digest) == b"content"


async def test_abort_after_a_cancelled_commit_removes_the_upload(files: FileStores) -> None:
    stores, content = files.stores(), noise(2 * MIB)
    for steps in range(4):
        upload = await stores.uploads.begin()
        await upload.write(content)
        committing = asyncio.create_task(upload.commit(typed_digest(content)))
        for _ in range(steps):
            await asyncio.sleep(0)
        committing.cancel()
        await asyncio.gather(committing, return_exceptions=True)
        await upload.abort()
        assert not files.upload_directory(upload.upload_id).exists()


def test_is_cached_is_false_for_ranges_that_were_never_read(tmp_path: Path) -> None:
    with (tmp_path / "file").open("w+b") as file:
        file.write(bytes(100_000))
        file.flush()
        file.truncate(300_000)
        is_supported = is_cached(file.fileno(), 0, 100_000)  # True from Linux 6.5 on.
        assert not is_cached(file.fileno(), 200_000, 100)
        assert not is_cached(file.fileno(), 0, 300_000)
        os.pread(file.fileno(), 300_000, 0)
        assert is_cached(file.fileno(), 0, 300_000) is is_supported


async def test_stalled_uploads_share_a_bounded_write_buffer(files: FileStores, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without the bound, each upload would buffer about 1 MB for as long as its client stalls."""
    monkeypatch.setattr(uploads, "MAX_BUFFERED_BYTES", 2 * MIB)
    sessions, pieces = files.uploads(), [noise(1000 * 64, seed) for seed in range(15)]
    stalled = [await sessions.begin() for _ in range(20)]
    for upload in stalled:
        for piece in pieces:
            await upload.write(piece)
    assert sessions.buffered_bytes < 2 * MIB + len(pieces[0])
    content = b"".join(pieces)
    facts = [await upload.commit(typed_digest(content)) for upload in stalled[1:]]
    assert {fact.size_bytes for fact in facts} == {len(content)}
    await stalled[0].abort()
    assert sessions.buffered_bytes == 0


async def test_concurrent_unbatched_writes_are_limited(files: FileStores, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without the limit, each step of another client's push would queue behind a chunk of every upload."""
    monkeypatch.setattr(uploads, "MAX_BUFFERED_BYTES", 1)
    sessions = files.uploads()
    open_uploads = [await sessions.begin() for _ in range(3 * uploads.MAX_UNBATCHED_WRITES)]
    writing = [asyncio.create_task(upload.write(b"x")) for upload in open_uploads]
    await asyncio.sleep(0)
    assert sessions.buffered_bytes == 2 * uploads.MAX_UNBATCHED_WRITES
    writing[-1].cancel()
    await asyncio.wait(writing)
    assert {(await upload.commit(typed_digest(b"x"))).size_bytes for upload in open_uploads} == {1}


async def test_unreadable_shard_does_not_hide_the_other_shards(
    files: FileStores, caplog: pytest.LogCaptureFixture
) -> None:
    stores, store = files.stores(), files.store()
    digests = {await push(stores, b"%d" % number) for number in range(20)}
    first, *others = {store.path(digest).parent for digest in digests}
    shutil.rmtree(first)
    first.touch()
    assert {digest async for digest in store.digests()} == {
        each for each in digests if store.path(each).parent != first
    }
    assert "directory_unreadable" in caplog.text
    for shard in others:
        shutil.rmtree(shard)
        shard.touch()
    with pytest.raises(StoreFailed):  # If no shard with blobs is readable, the disk itself has failed.
        [digest async for digest in store.digests()]
