"""Resuming uploads after a crash or power loss. An upload may lose bytes, but never keeps wrong ones."""

import asyncio
import hashlib
import os
import resource
import zlib
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from consensus.model.names import Digest
from node.storage.upload_state import UploadState
from node.storage.uploads import FilesystemUploads
from replication.stores import ReceivedBody, UploadNotFound
from tests.support.content import MIB, noise, typed_digest
from tests.support.seeds import examples
from tests.support.storage.file_stores import FileStores
from tests.support.storage.parts_suite import fact_of
from tests.support.storage.suite import pull, stored_digests

pytestmark = pytest.mark.e2e

CONTENT = noise(3 * MIB + 5)
HALF = 2 * MIB + 1


@pytest.fixture
def files(tmp_path: Path) -> Iterator[FileStores]:
    with FileStores(tmp_path) as files:
        yield files


async def upload_first_half(uploads: FilesystemUploads, algorithm: str = "sha256") -> str:
    upload = await uploads.begin(algorithm)
    await upload.write(CONTENT[:HALF])
    await upload.suspend()
    return upload.upload_id


async def finish(uploads: FilesystemUploads, upload_id: str) -> Digest:
    upload = await uploads.resume(upload_id)
    await upload.write(CONTENT[upload.offset :])
    digest = typed_digest(CONTENT)
    await upload.commit(digest)
    return digest


def upload_state(
    offset: int, hash_state: bytes | None = None, digest: Digest | None = None, parts: bytes | None = None
) -> UploadState:
    received = hashlib.sha256(CONTENT[:offset]).hexdigest()
    return UploadState("first start", "sha256", offset, received, hash_state, digest, parts)


@pytest.mark.parametrize("incarnation", ["first start", "second start"])
async def test_data_beyond_the_recorded_offset_is_truncated(files: FileStores, incarnation: str) -> None:
    upload_id = await upload_first_half(files.uploads())
    with (files.upload_directory(upload_id) / "data").open("ab") as data:
        data.write(b"half a chunk of a gateway that died")
    uploads = files.uploads(incarnation=incarnation)
    upload = await uploads.resume(upload_id)
    assert upload.offset == HALF
    await upload.suspend()
    assert await pull(files.store(), await finish(uploads, upload_id)) == CONTENT


@pytest.mark.parametrize("incarnation", ["first start", "second start"])
async def test_upload_with_truncated_data_is_removed(files: FileStores, incarnation: str) -> None:
    upload_id = await upload_first_half(files.uploads())
    os.truncate(files.upload_directory(upload_id) / "data", 1001)
    with pytest.raises(UploadNotFound):
        await files.uploads(incarnation=incarnation).resume(upload_id)
    assert not files.upload_directory(upload_id).exists()


async def test_data_zeroed_by_power_loss_is_detected_on_resume(files: FileStores) -> None:
    upload_id = await upload_first_half(files.uploads())
    data = files.upload_directory(upload_id) / "data"
    os.truncate(data, MIB)
    os.truncate(data, HALF)
    with pytest.raises(UploadNotFound):
        await files.uploads(incarnation="second start").resume(upload_id)
    assert await stored_digests(files.store()) == set()
    assert not files.upload_directory(upload_id).exists()


@pytest.mark.hypothesis  # The property is an inner function, which pytest does not detect.
def test_upload_with_a_corrupt_state_file_is_not_found(files: FileStores) -> None:
    uploads = files.uploads()

    async def damage(content: bytes | None, position: int) -> None:
        upload_id = await upload_first_half(uploads)
        path = files.upload_directory(upload_id) / "state"
        saved = bytearray(path.read_bytes())
        if content is None:
            saved[position % 1024] ^= 1 + position % 255
        path.write_bytes(saved if content is None else content)
        with pytest.raises(UploadNotFound):
            await uploads.resume(upload_id)

    @settings(max_examples=examples(40))
    @given(content=st.none() | st.binary(max_size=64), position=st.integers(0, 1 << 20))
    def check(content: bytes | None, position: int) -> None:
        asyncio.run(damage(content, position))

    check()


@settings(max_examples=examples(100))
@given(content=st.binary(max_size=300))
def test_state_decoder_accepts_or_rejects_arbitrary_bytes(content: bytes) -> None:
    body = zlib.crc32(content).to_bytes(4, "big") + content
    for encoded in (content, body):
        decoded = UploadState.decode(encoded)
        assert decoded is None or decoded.encode() == encoded


@pytest.mark.parametrize("incarnation", ["first start", "second start"])
@pytest.mark.parametrize("damage", ["none", "changed", "truncated"])
async def test_damaged_part_digests_are_recomputed(files: FileStores, incarnation: str, damage: str) -> None:
    upload_id = await upload_first_half(files.uploads())
    state = files.upload_directory(upload_id) / "state"
    saved = state.read_bytes()
    assert saved[1024 + 8 * 16 :] == bytes(8)  # The part digests are followed by an empty list of requests.
    saved = saved[:-8]
    changed = saved[:-1] + bytes([saved[-1] ^ 0xFF])
    state.write_bytes({"none": saved, "changed": changed, "truncated": saved[:-16]}[damage])
    upload = await files.uploads(incarnation=incarnation).resume(upload_id)
    await upload.write(CONTENT[upload.offset :])
    assert await upload.commit(typed_digest(CONTENT)) == fact_of(CONTENT)


async def test_state_omits_part_digests_that_do_not_fit_on_disk(tmp_path: Path) -> None:
    path, parts = tmp_path / "state", bytes(16 * 8)
    upload_state(HALF, parts=parts).write(path)
    assert UploadState.read(path) == upload_state(HALF, parts=parts)
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    try:
        resource.setrlimit(resource.RLIMIT_FSIZE, (1024 + 100, before[1]))
        upload_state(HALF, parts=b"1" * 16 * 8).write(path)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)
    assert UploadState.read(path) == upload_state(HALF)


@pytest.mark.parametrize("incarnation", ["first start", "second start"])
async def test_upload_without_its_data_file_is_removed(files: FileStores, incarnation: str) -> None:
    upload_id = await upload_first_half(files.uploads())
    (files.upload_directory(upload_id) / "data").unlink()
    with pytest.raises(UploadNotFound):
        await files.uploads(incarnation=incarnation).resume(upload_id)
    assert not files.upload_directory(upload_id).exists()


async def test_bodies_are_cut_to_the_stored_bytes_or_replaced_if_damaged(files: FileStores) -> None:
    uploads = files.uploads()
    upload = await uploads.resume(await upload_first_half(uploads))
    upload.bodies[:] = [ReceivedBody(start, stop, True) for start, stop in ((0, 5), (5, HALF + 1), (HALF, HALF + 9))]
    await upload.suspend()
    upload = await uploads.resume(upload.upload_id)
    assert upload.bodies == [ReceivedBody(0, 5, True), ReceivedBody(5, HALF, False)]
    await upload.suspend()
    state = files.upload_directory(upload.upload_id) / "state"
    state.write_bytes(state.read_bytes()[:-20])  # The list has shrunk by 17 bytes, but the file has not.
    upload = await uploads.resume(upload.upload_id)
    assert upload.bodies == [ReceivedBody(0, HALF, True)]
    await upload.abort()


async def test_upload_without_a_hash_state_is_rehashed(files: FileStores) -> None:
    uploads = files.uploads()
    upload_id = await upload_first_half(uploads)
    path = files.upload_directory(upload_id) / "state"
    upload_state(HALF - 7).write(path)
    upload = await uploads.resume(upload_id)
    assert upload.offset == HALF - 7
    await upload.suspend()
    assert await pull(files.store(), await finish(uploads, upload_id)) == CONTENT


async def test_hash_state_of_another_offset_is_ignored(files: FileStores) -> None:
    uploads = files.uploads()
    upload_id = await upload_first_half(uploads)
    path = files.upload_directory(upload_id) / "state"
    saved = UploadState.read(path)
    assert saved is not None
    upload_state(HALF - 64, saved.hash_state).write(path)
    assert await pull(files.store(), await finish(uploads, upload_id)) == CONTENT


class TestCrashDuringCommit:
    """A commit writes the state, renames the data and syncs the directory. The gateway may die before any step."""

    @pytest.fixture
    async def upload_id(self, files: FileStores) -> str:
        upload = await files.uploads().begin()
        await upload.write(CONTENT)
        await upload.suspend()
        directory = files.upload_directory(upload.upload_id)
        upload_state(len(CONTENT), digest=typed_digest(CONTENT), parts=fact_of(CONTENT).parts).write(
            directory / "state"
        )
        return upload.upload_id

    @pytest.mark.parametrize("incarnation", ["first start", "second start"])
    async def test_crash_before_the_rename_leaves_a_resumable_upload(
        self, files: FileStores, upload_id: str, incarnation: str
    ) -> None:
        uploads = files.uploads(incarnation=incarnation)
        upload = await uploads.resume(upload_id)
        assert upload.offset == len(CONTENT)
        assert await stored_digests(files.store()) == set()
        assert await upload.commit(typed_digest(CONTENT)) == fact_of(CONTENT)
        assert await pull(files.store(), typed_digest(CONTENT)) == CONTENT

    @pytest.mark.parametrize("incarnation", ["first start", "second start"])
    async def test_crash_after_the_rename_leaves_a_committed_blob(
        self, files: FileStores, upload_id: str, incarnation: str
    ) -> None:
        store, uploads = files.store(), files.uploads(incarnation=incarnation)
        store.adopt(files.upload_directory(upload_id) / "data", typed_digest(CONTENT), len(CONTENT))
        upload = await uploads.resume(upload_id)
        assert upload.offset == len(CONTENT)
        assert await upload.commit(typed_digest(CONTENT)) == fact_of(CONTENT)
        await upload.abort()
        assert await pull(store, typed_digest(CONTENT)) == CONTENT

    async def test_upload_is_removed_if_both_file_names_are_lost(self, files: FileStores, upload_id: str) -> None:
        (files.upload_directory(upload_id) / "data").unlink()
        with pytest.raises(UploadNotFound):
            await files.uploads(incarnation="second start").resume(upload_id)
        assert (await files.uploads().count()).total() == 0
