"""The filesystem store on a full disk. Each test mounts a small tmpfs, which requires root."""

import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from node.storage.downloads import FilesystemDownload, FilesystemDownloads
from replication.stores import StoreFull, Upload
from tests.support.content import MIB, noise, typed_digest
from tests.support.storage.file_stores import FileStores
from tests.support.storage.suite import Stores, pull, push, stored_digests

pytestmark = pytest.mark.slow

DISK_BYTES = 16 * MIB


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    """A directory on a file system of DISK_BYTES."""
    mount = shutil.which("mount")
    options = ["-t", "tmpfs", "-o", f"size={DISK_BYTES},mode=700", "meridian-test", str(tmp_path)]
    if mount is None or subprocess.run([mount, *options], check=False, capture_output=True).returncode:
        pytest.skip("mounting a tmpfs requires root")
    try:
        yield tmp_path
    finally:
        subprocess.run(["umount", str(tmp_path)], check=True)


@pytest.fixture
def files(disk: Path) -> Iterator[FileStores]:
    with FileStores(disk) as files:
        yield files


def used_bytes(directory: Path) -> int:
    volume = os.statvfs(directory)
    return (volume.f_blocks - volume.f_bfree) * volume.f_frsize


def fill_disk(directory: Path) -> Path:
    """Fill all free space with one file, and return its path."""
    ballast = directory / "ballast"
    with ballast.open("wb", buffering=0) as file:
        for size in (MIB, 4096, 1):
            try:
                while True:
                    file.write(bytes(size))
            except OSError:
                continue
    return ballast


async def write(upload: Upload, content: bytes) -> None:
    for position in range(0, len(content), MIB):
        await upload.write(content[position : position + MIB])


async def test_upload_larger_than_the_disk_leaves_no_partial_data(files: FileStores) -> None:
    stores = files.stores()
    existing = await push(stores, noise(MIB))
    before = used_bytes(files.data)
    upload = await stores.uploads.begin()
    with pytest.raises(StoreFull):
        await write(upload, noise(DISK_BYTES))
    assert upload.offset < DISK_BYTES
    await upload.suspend()
    upload = await stores.other_uploads.resume(upload.upload_id)
    assert upload.offset % MIB == 0
    await upload.abort()
    assert used_bytes(files.data) == before
    assert await stored_digests(stores.blobs) == {existing}
    assert await pull(stores.blobs, existing) == noise(MIB)
    await push(stores, noise(MIB, 1))


async def test_full_disk_rejects_pushes_but_allows_pulls(files: FileStores) -> None:
    stores = files.stores()
    existing = await push(stores, b"content")
    fill_disk(files.data)
    with pytest.raises(StoreFull):
        await push(stores, b"more")
    assert await pull(stores.blobs, existing) == b"content"


async def test_upload_resumes_after_space_is_freed(files: FileStores) -> None:
    stores, content = files.stores(), noise(3 * MIB)
    upload = await stores.uploads.begin()
    await upload.write(content[: 2 * MIB])
    await upload.suspend()
    ballast = fill_disk(files.data)
    upload = await stores.uploads.resume(upload.upload_id)
    assert upload.offset == 2 * MIB
    await upload.write(content[2 * MIB :])
    with pytest.raises(StoreFull):
        await upload.commit(typed_digest(content))
    assert await stored_digests(stores.blobs) == set()
    ballast.unlink()
    await _finish(stores, upload.upload_id, content)


async def test_full_disk_at_suspend_loses_no_written_bytes(files: FileStores) -> None:
    stores, content = files.stores(), noise(3 * MIB)
    upload = await stores.uploads.begin()
    await upload.write(content[:MIB])
    await upload.suspend()
    upload = await stores.uploads.resume(upload.upload_id)
    await upload.write(content[MIB : 2 * MIB])
    await upload.write(content[2 * MIB :])  # Once this call returns, the previous MiB has been written.
    ballast = fill_disk(files.data)
    try:
        await upload.suspend()
    except StoreFull:
        assert upload.offset == 2 * MIB
    ballast.unlink()
    await _finish(stores, upload.upload_id, content)


async def fill_download(download: FilesystemDownload, content: bytes, upto: int | None = None) -> None:
    for piece in range(download.pieces.count):
        stop = min(download.pieces.stop(piece), upto or len(content))
        while (reached := download.pieces.received_end(piece)) < stop:
            await download.write(piece, content[reached : min(reached + MIB, stop)])


async def test_admitted_downloads_have_enough_space_to_finish(files: FileStores) -> None:
    store = files.store()
    large, small, more = noise(10 * MIB), noise(5 * MIB, 1), noise(2 * MIB, 2)
    download = await FilesystemDownloads(files.data / "downloads", store, incarnation="1").open_download(
        typed_digest(large), len(large)
    )
    await fill_download(download, large, 8 * MIB)
    await download.suspend()
    # Simulate a restarted process.
    downloads = FilesystemDownloads(files.data / "downloads", store, incarnation="1")
    both = [await downloads.open_download(typed_digest(content), len(content)) for content in (large, small)]
    with pytest.raises(StoreFull):
        await downloads.open_download(typed_digest(more), len(more))
    for download, content in zip(both, (large, small), strict=True):
        await fill_download(download, content)
        await download.commit(typed_digest(content))
        await download.discard()
    assert await stored_digests(store) == {typed_digest(large), typed_digest(small)}


async def _finish(stores: Stores, upload_id: str, content: bytes) -> None:
    upload = await stores.uploads.resume(upload_id)
    assert upload.offset >= 2 * MIB
    await upload.write(content[upload.offset :])
    assert (await upload.commit(typed_digest(content))).size_bytes == len(content)
    assert await pull(stores.blobs, typed_digest(content)) == content
