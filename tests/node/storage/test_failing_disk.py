"""The filesystem store on a faulty FUSE disk: a committed blob survives a power loss, whatever failed before it."""

import asyncio
from collections.abc import Iterator
from contextlib import suppress

import pytest

from chaos.disk.control import LossyMount, fuse_unavailable_reason
from chaos.disk.faults import Fault
from consensus.model.names import Digest
from consensus.system.disk import sync_directory
from replication.stores import BlobStore, StoreError, StoreFailed, StoreFull, UploadNotFound
from tests.support.content import MIB, noise, typed_digest
from tests.support.storage.file_stores import FileStores
from tests.support.storage.suite import Stores, pull, push, stored_digests

pytestmark = pytest.mark.slow

CONTENT = noise(2 * MIB + 100)
DIGEST = typed_digest(CONTENT)
MAX_ATTEMPTS = 4
FAULTS = [
    Fault("fsync", "EIO", "/data", times=1),
    Fault("fsync", "ENOSPC", "/data", times=1),
    Fault("fsyncdir", "EIO", "blobs/sha256", times=1),
    Fault("rename", "EIO", "/data", times=1),
    Fault("rename", "EIO", "/state", times=1),
    Fault("write", "EIO", "/data", times=1),
    Fault("write", "ENOSPC", "/data", times=1),
    Fault("write", "ENOSPC", "/state", times=1),
    Fault("truncate", "EIO", "/data", times=1),
    Fault("create", "EIO", "/data", times=1),
    Fault("create", "EDQUOT", "/state", times=1),
    Fault("mkdir", "ENOSPC", "uploads", times=1),
    Fault("unlink", "EIO", "/data", times=1),
    Fault("read", "EIO", "/data", times=1),
    Fault("open", "EIO", "/data", times=1),
]


@pytest.fixture(scope="module")
def mount(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LossyMount]:
    missing = fuse_unavailable_reason()
    if missing:
        pytest.skip(f"cannot mount the lossy file system: {missing}")
    with LossyMount(tmp_path_factory.mktemp("lossy") / "disk") as mount:
        yield mount


@pytest.fixture
def disk(mount: LossyMount) -> LossyMount:
    """A fault-free disk with an empty store. The store is reused, because creating its directories is slow."""
    mount.set_faults([])
    with FileStores(mount.directory) as files:
        asyncio.run(delete_all(files.store()))
    return mount


async def delete_all(blobs: BlobStore) -> None:
    for digest in await stored_digests(blobs):
        await blobs.delete(digest)


async def attempt(stores: Stores, upload_id: str) -> str:
    """Start or resume an upload as a client would. Return the id to resume, or "" once the blob is committed."""
    try:
        upload = await (stores.uploads.resume(upload_id) if upload_id else stores.uploads.begin())
    except UploadNotFound:
        upload = await stores.uploads.begin()
    try:
        await upload.write(CONTENT[upload.offset : MIB])
        await upload.suspend()
        upload = await stores.other_uploads.resume(upload.upload_id)
        await upload.write(CONTENT[upload.offset :])
        assert (await upload.commit(DIGEST)).size_bytes == len(CONTENT)
    except StoreFailed, StoreFull:
        await upload.suspend()
        return upload.upload_id
    await upload.abort()
    return ""


async def push_with_retries(stores: Stores) -> int:
    """Push until the blob is committed, and return the number of failed attempts."""
    upload_id = ""
    for number in range(MAX_ATTEMPTS):
        try:
            upload_id = await attempt(stores, upload_id)
        except StoreFailed, StoreFull:
            continue
        await verified_digests(stores.blobs)
        if not upload_id:
            return number
    raise AssertionError("a single fault made every attempt fail")


async def verified_digests(blobs: BlobStore) -> set[Digest]:
    """Check that every stored blob matches its digest, and return the digests."""
    digests = await stored_digests(blobs)
    for digest in digests:
        assert typed_digest(await pull(blobs, digest)) == digest
    return digests


@pytest.mark.parametrize(
    "fault", FAULTS, ids=lambda fault: f"{fault.operation}-{fault.error}-{fault.match.lstrip('/')}"
)
def test_committed_blob_survives_power_loss_after_any_fault(disk: LossyMount, fault: Fault) -> None:
    with FileStores(disk.directory) as files:
        stores = files.stores()
        disk.set_faults([fault])
        asyncio.run(push_with_retries(stores))
    disk.set_faults([])
    disk.crash()
    with FileStores(disk.directory) as files:
        assert DIGEST in asyncio.run(verified_digests(files.store()))
        assert asyncio.run(pull(files.store(), DIGEST)) == CONTENT


@pytest.mark.parametrize("kept", [0.0, 0.5, 1.0])
def test_power_loss_between_requests_leaves_no_corrupt_blob(disk: LossyMount, kept: float) -> None:
    async def upload_first_half() -> str:
        upload = await stores.uploads.begin()
        await upload.write(CONTENT[: MIB + 7])
        await upload.suspend()
        await push(stores, b"acknowledged")
        return upload.upload_id

    async def finish(upload_id: str) -> bool:
        uploads = files.uploads(incarnation="second start")
        try:
            upload = await uploads.resume(upload_id)
            await upload.write(CONTENT[upload.offset :])
            await upload.commit(DIGEST)
        except StoreError:
            return False
        return True

    for seed in range(3):
        with FileStores(disk.directory) as files:
            stores = files.stores()
            upload_id = asyncio.run(upload_first_half())
        disk.crash(survival_probability=kept, seed=seed)
        with FileStores(disk.directory) as files:
            finished = asyncio.run(finish(upload_id))
            digests = asyncio.run(verified_digests(files.store()))
            assert typed_digest(b"acknowledged") in digests
            assert (DIGEST in digests) or not finished


def test_deleted_blob_stays_deleted_after_power_loss(disk: LossyMount) -> None:
    with FileStores(disk.directory) as files:
        stores = files.stores()
        digest = asyncio.run(push(stores, b"content"))
        asyncio.run(stores.blobs.delete(digest))
    disk.crash()
    with FileStores(disk.directory) as files:
        assert asyncio.run(stored_digests(files.store())) == set()


def test_read_and_open_errors_raise_store_failed(disk: LossyMount) -> None:
    async def read() -> None:
        with pytest.raises(StoreFailed):
            await pull(files.store(), DIGEST)
        disk.set_faults([Fault("open", "EIO", "blobs/sha256")])
        with pytest.raises(StoreFailed):
            await files.store().open(DIGEST)

    with FileStores(disk.directory) as files:
        asyncio.run(push(files.stores(), CONTENT))
    disk.crash()
    disk.set_faults([Fault("read", "EIO", "blobs/sha256")])
    with FileStores(disk.directory) as files:
        asyncio.run(read())


@pytest.mark.parametrize("changes", [0, 1, 300, 514, 515, 516, 517])
def test_store_creation_interrupted_by_power_loss_is_completed(disk: LossyMount, changes: int) -> None:
    data = disk.directory / f"made-{changes}"
    data.mkdir()
    sync_directory(disk.directory)
    disk.cut_power(changes)
    with FileStores(data) as files, suppress(StoreFailed):
        files.store()
    disk.crash(survival_probability=0.5, seed=changes)
    with FileStores(data) as files:
        assert asyncio.run(push(files.stores(), b"content")) == typed_digest(b"content")
    disk.crash()
    with FileStores(data) as files:
        assert asyncio.run(pull(files.store(), typed_digest(b"content"))) == b"content"
