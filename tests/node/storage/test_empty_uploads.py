"""Uploads that have no files yet, as the gateways of one node see them."""

import os
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest

from node.storage import empty_uploads
from replication.stores import StoreFull, UploadBusy, UploadNotFound
from tests.support.content import typed_digest
from tests.support.storage.file_stores import FileStores
from tests.support.storage.suite import pull

CONTENT = b"a small layer"
DIGEST = typed_digest(CONTENT)
OWNER = "0123abcd"


@pytest.fixture
def files(tmp_path: Path) -> Iterator[FileStores]:
    with FileStores(tmp_path) as files:
        yield files


def names(files: FileStores) -> list[str]:
    return os.listdir(files.data / "uploads")


async def start(files: FileStores, algorithm: str = "sha256") -> str:
    upload = await files.uploads().begin(algorithm, OWNER)
    await upload.suspend()
    return upload.upload_id


async def test_empty_upload_has_no_files_but_counts_and_survives_a_restart(files: FileStores) -> None:
    upload_id = await start(files)
    assert names(files) == []

    restarted = files.uploads(incarnation="second start")
    assert await restarted.count() == {OWNER: 1}
    upload = await restarted.resume(upload_id)
    await upload.write(CONTENT)
    await upload.commit(DIGEST, lambda _: True)
    assert await pull(files.store(), DIGEST) == CONTENT
    assert (names(files), await restarted.count()) == ([], {})


@pytest.mark.parametrize("ending", ["cancelled", "completed", "expired"])
async def test_upload_that_has_ended_stays_so_in_every_gateway(files: FileStores, ending: str) -> None:
    upload_id = await start(files)
    if ending == "expired":
        assert await files.uploads().remove_expired(3600) == 0
        assert await files.uploads().remove_expired(-1, "ffffffff") == 0
        assert await files.uploads().remove_expired(-1, OWNER) == 1
    elif ending == "cancelled":
        await (await files.uploads().resume(upload_id)).abort()
    else:
        await (await files.uploads().resume(upload_id)).commit(typed_digest(b""), lambda _: True)

    for incarnation in ("first start", "second start"):
        with pytest.raises(UploadNotFound):
            await files.uploads(incarnation=incarnation).resume(upload_id)


@pytest.mark.parametrize("is_same_gateway", [True, False])
async def test_empty_upload_is_locked_by_one_request_at_a_time(files: FileStores, is_same_gateway: bool) -> None:
    first = files.uploads()
    second = first if is_same_gateway else files.uploads()
    upload = await first.resume(await start(files))
    assert await second.remove_expired(-1) == 0
    assert not upload.is_contended()
    with pytest.raises(UploadBusy):
        await second.resume(upload.upload_id)
    assert upload.is_contended()

    await upload.write(CONTENT)
    await upload.suspend()
    resumed = await second.resume(upload.upload_id)
    assert (resumed.offset, await second.count()) == (len(CONTENT), {OWNER: 1})
    await resumed.abort()


async def test_uploads_beyond_the_table_get_their_files_at_once(files: FileStores) -> None:
    uploads = files.uploads()
    for _ in range(empty_uploads.MAX_ENTRIES + 1):
        upload = await uploads.begin()
        await upload.suspend()
    assert names(files) == [upload.upload_id]
    assert (await files.uploads().count()).total() == empty_uploads.MAX_ENTRIES + 1
    await (await files.uploads().resume(upload.upload_id)).abort()


async def test_uploads_work_without_the_table(files: FileStores) -> None:
    empty_uploads.table_path(files.data / "uploads").mkdir()
    upload = await files.uploads().resume(await start(files, "sha512"))
    await upload.write(CONTENT)
    assert (await upload.commit(typed_digest(CONTENT, "sha512"))).size_bytes == len(CONTENT)


async def test_blob_whose_record_fails_need_not_be_sent_again(files: FileStores) -> None:
    def refuse(_: object) -> bool:
        raise StoreFull("no room for the record")

    upload = await files.uploads().resume(await start(files))
    await upload.write(CONTENT)
    with pytest.raises(StoreFull):
        await upload.commit(DIGEST, refuse)
    again = await files.uploads().resume(upload.upload_id)
    assert (again.is_committed, again.offset) == (True, len(CONTENT))
    await again.commit(DIGEST, lambda _: True)
    assert names(files) == []


async def crash_during_first_request(files: FileStores) -> str:
    """Leave an upload as a gateway does that dies just before it answers, and return its id."""
    upload = await files.uploads().resume(await start(files))
    await upload.write(b"never acknowledged")
    with mock.patch.object(empty_uploads.EmptyUpload, "remove", empty_uploads.EmptyUpload.release):
        await upload.suspend()
    (files.data / "uploads" / f"{upload.upload_id}.data").write_bytes(b"never acknowledged")
    return upload.upload_id


async def test_upload_is_empty_again_after_its_first_request_has_crashed(files: FileStores) -> None:
    upload = await files.uploads().resume(await crash_during_first_request(files))
    assert (upload.offset, names(files)) == (0, [])
    await upload.write(CONTENT)
    await upload.suspend()
    await (await files.uploads().resume(upload.upload_id)).commit(DIGEST)
    assert await pull(files.store(), DIGEST) == CONTENT


@pytest.mark.parametrize("ending", ["cancelled", "expired"])
async def test_files_of_a_first_request_that_crashed_end_with_the_upload(files: FileStores, ending: str) -> None:
    upload_id = await crash_during_first_request(files)
    if ending == "cancelled":
        await (await files.uploads().resume(upload_id)).abort()
    else:
        assert await files.uploads().remove_expired(-1) == 1
    assert (names(files), await files.uploads().count()) == ([], {})
