"""The shared test suite that every blob store and its upload store must pass.

Subclass `StoreSuite` in a test module and override its `make` fixture, from which `stores` is built.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from consensus.model.names import Digest, StoreId
from consensus.system.entropy import new_uuid
from replication.stores import (
    MAX_RECEIVED_BODIES,
    BlobNotFound,
    BlobStore,
    DigestMismatch,
    ReceivedBody,
    Upload,
    UploadBusy,
    UploadNotFound,
    UploadStore,
)
from tests.support.content import MIB, noise, typed_digest
from tests.support.seeds import examples
from tests.support.waiting import until

STORE_ID = StoreId("0123456789abcdef0123456789abcdef")
DEADLINE_SECONDS = 30.0
ANY_IDLE_TIME = -3600.0  # A negative idle time, which matches every upload that is not locked.
INVALID_UPLOAD_IDS = ("", ".", "..", "../blobs", "a" * 36, "x/../..", "\0", "/etc", "ü" * 36, "0" * 5000)


@dataclass(frozen=True)
class Stores:
    """A blob store and two views of its uploads, as two gateways would have."""

    blobs: BlobStore
    uploads: UploadStore
    other_uploads: UploadStore


# Creates new, empty stores on each call. They are closed when the test ends.
MakeStores = Callable[[], Stores]


async def push(stores: Stores, content: bytes, algorithm: str = "sha256") -> Digest:
    digest = typed_digest(content, algorithm)
    upload = await stores.uploads.begin(algorithm)
    await upload.write(content)
    assert (await upload.commit(digest)).size_bytes == len(content)
    await upload.abort()
    return digest


async def pull(blobs: BlobStore, digest: Digest, chunk_bytes: int = MIB) -> bytes:
    with closing(await blobs.open(digest)) as reader:
        content = bytearray()
        while chunk := await reader.read(len(content), chunk_bytes):
            content += chunk
        assert len(content) == reader.size_bytes
        return bytes(content)


async def stored_digests(blobs: BlobStore) -> set[Digest]:
    return {digest async for digest in blobs.digests()}


async def resume_when_free(uploads: UploadStore, upload_id: str) -> Upload:
    """Resume an upload, retrying while it is busy. A cancelled caller's thread may still be running."""
    async with asyncio.timeout(DEADLINE_SECONDS):
        while True:
            try:
                return await uploads.resume(upload_id)
            except UploadBusy:
                await asyncio.sleep(0.01)


async def wait_for_count(uploads: UploadStore, expected: int) -> None:
    """Wait until the upload count is `expected`. Changes by other gateways may be counted late."""
    async with asyncio.timeout(DEADLINE_SECONDS):
        while True:
            if (await uploads.count()).total() == expected:
                return
            await asyncio.sleep(0.05)


class StoreSuite:
    """Tests of the guarantees that `replication.stores` documents."""

    @pytest.fixture
    def make(self) -> MakeStores:
        raise NotImplementedError

    @pytest.fixture
    def stores(self, make: MakeStores) -> Stores:
        return make()

    async def test_pushed_blob_can_be_read_in_any_range(self, stores: Stores) -> None:
        content = noise(3 * MIB + 17)
        digest = await push(stores, content)
        assert await stores.blobs.stat(digest) == len(content)
        reader = await stores.blobs.open(digest)
        assert reader.size_bytes == len(content)
        for offset, length in ((0, 1), (0, MIB), (5, MIB + 1), (MIB - 1, 2), (3, 3 * MIB), (3 * MIB, 99), (0, 9 * MIB)):
            assert await reader.read(offset, length) == content[offset : offset + length]
        for offset, length in ((len(content), 1), (len(content) + 5, 5), (0, 0), (7, 0)):
            assert await reader.read(offset, length) == b""
        reader.close()
        reader.close()

    async def test_empty_blob_can_be_stored(self, stores: Stores) -> None:
        upload = await stores.uploads.begin()
        assert (await upload.commit(typed_digest(b""))).size_bytes == 0
        assert await stores.blobs.stat(typed_digest(b"")) == 0
        assert await pull(stores.blobs, typed_digest(b"")) == b""

    async def test_missing_blob_is_not_found_and_can_be_deleted(self, stores: Stores) -> None:
        with pytest.raises(BlobNotFound):
            await stores.blobs.stat(typed_digest(b"absent"))
        with pytest.raises(BlobNotFound):
            await stores.blobs.open(typed_digest(b"absent"))
        await stores.blobs.delete(typed_digest(b"absent"))
        assert await stored_digests(stores.blobs) == set()

    async def test_upload_is_not_visible_as_a_blob_before_commit(self, stores: Stores) -> None:
        upload = await stores.uploads.begin()
        await upload.write(noise(2 * MIB))
        await upload.suspend()
        assert await stored_digests(stores.blobs) == set()
        with pytest.raises(BlobNotFound):
            await stores.blobs.stat(typed_digest(noise(2 * MIB)))

    async def test_another_gateway_resumes_a_suspended_upload(self, stores: Stores) -> None:
        content = noise(2 * MIB + 3)
        upload = await stores.uploads.begin()
        offsets = (0, 1, 65, 65, MIB + 1, len(content))
        for number, (start, end) in enumerate(itertools.pairwise(offsets)):
            assert upload.offset == start
            await upload.write(content[start:end])
            assert upload.offset == end
            await upload.suspend()
            assert upload.offset == end
            gateway = stores.other_uploads if number % 2 == 0 else stores.uploads
            upload = await gateway.resume(upload.upload_id)
        assert (await upload.commit(typed_digest(content))).size_bytes == len(content)
        assert await pull(stores.blobs, typed_digest(content)) == content

    async def test_upload_lock_is_exclusive(self, stores: Stores) -> None:
        upload = await stores.uploads.begin()
        for gateway in (stores.uploads, stores.other_uploads):
            with pytest.raises(UploadBusy):
                await gateway.resume(upload.upload_id)
        await upload.suspend()
        again = await stores.other_uploads.resume(upload.upload_id)
        await upload.suspend()  # A second suspend must not release the lock of another request.
        with pytest.raises(UploadBusy):
            await stores.uploads.resume(upload.upload_id)
        with pytest.raises(RuntimeError):
            await upload.write(b"no longer held")
        await again.abort()

    async def test_holder_of_the_lock_notices_a_failed_resume(self, stores: Stores) -> None:
        upload = await stores.uploads.begin()
        await upload.write(b"content")
        await upload.suspend()
        upload = await stores.uploads.resume(upload.upload_id)
        assert not upload.is_contended()  # Creating the upload's files does not count.

        async def is_noticed() -> bool:
            with pytest.raises(UploadBusy):
                await stores.other_uploads.resume(upload.upload_id)
            return upload.is_contended()

        await until(is_noticed)
        await until(lambda: not upload.is_contended())
        await upload.abort()

    async def test_received_bytes_can_be_read_and_checked_before_commit(self, stores: Stores) -> None:
        content = noise(2 * MIB + 3)
        upload = await stores.uploads.begin()
        assert await upload.read(0, 10) == b""
        await upload.write(content[: 2 * MIB])
        await upload.write(content[2 * MIB : -1])  # These bytes may still be buffered.
        assert await upload.read(5, 3 * MIB) == content[5:-1]
        assert await upload.read(3 * MIB, 1) == b""
        assert await upload.has_digest(typed_digest(content[:-1]))
        assert not await upload.has_digest(typed_digest(content, "sha512"))
        await upload.suspend()
        upload = await stores.other_uploads.resume(upload.upload_id)
        await upload.write(content[-1:])
        assert await upload.has_digest(typed_digest(content, "sha512"))
        assert (await upload.read(1, 2), upload.is_committed) == (content[1:3], False)
        await upload.commit(typed_digest(content))
        assert await pull(stores.blobs, typed_digest(content)) == content

    async def test_list_of_bodies_is_saved_with_the_upload(self, stores: Stores) -> None:
        upload = await stores.uploads.begin()
        assert upload.bodies == []
        await upload.write(noise(2 * MIB))
        await upload.suspend()
        upload = await stores.other_uploads.resume(upload.upload_id)
        assert upload.bodies == [ReceivedBody(0, 2 * MIB, acknowledged=True)]
        longest = [ReceivedBody(start, 2 * MIB, start % 3 == 0) for start in range(MAX_RECEIVED_BODIES)]
        for bodies in (longest, longest[1:2], longest[:1]):
            upload.bodies[:] = bodies
            await upload.suspend()
            upload = await stores.uploads.resume(upload.upload_id)
            assert upload.bodies == bodies
        await upload.abort()

    async def test_unknown_and_malformed_upload_ids_are_not_found(self, stores: Stores) -> None:
        upload = await stores.uploads.begin()
        await upload.suspend()
        known = upload.upload_id
        for unknown in (*INVALID_UPLOAD_IDS, new_uuid(), known + "\n", known + "/", known.upper() + "0", f"./{known}"):
            with pytest.raises(UploadNotFound):
                await stores.uploads.resume(unknown)

    async def test_digest_mismatch_is_rejected_and_deletes_the_upload(self, stores: Stores) -> None:
        upload = await stores.uploads.begin()
        await upload.write(b"these bytes")
        with pytest.raises(DigestMismatch) as caught:
            await upload.commit(typed_digest(b"other bytes"))
        assert caught.value.actual == typed_digest(b"these bytes")
        assert caught.value.expected == typed_digest(b"other bytes")
        with pytest.raises(UploadNotFound):
            await stores.uploads.resume(upload.upload_id)
        assert await stored_digests(stores.blobs) == set()

    async def test_commit_can_be_repeated_until_the_upload_is_aborted(self, stores: Stores) -> None:
        digest = typed_digest(b"content")
        upload = await stores.uploads.begin()
        await upload.write(b"content")
        assert (await upload.commit(digest)).size_bytes == 7
        for gateway in (stores.other_uploads, stores.uploads):
            again = await gateway.resume(upload.upload_id)
            assert (again.offset, again.is_committed) == (7, True)
            with pytest.raises(UploadNotFound):
                await again.write(b"more")
            assert (await again.commit(digest)).size_bytes == 7
        inspected = await stores.uploads.resume(upload.upload_id)
        await inspected.suspend()
        await upload.abort()
        await upload.abort()
        with pytest.raises(UploadNotFound):
            await stores.uploads.resume(upload.upload_id)
        assert await pull(stores.blobs, digest) == b"content"

    async def test_repeated_commit_with_another_digest_is_rejected(self, stores: Stores) -> None:
        upload = await stores.uploads.begin()
        await upload.write(b"content")
        await upload.commit(typed_digest(b"content"))
        again = await stores.uploads.resume(upload.upload_id)
        with pytest.raises(DigestMismatch) as caught:
            await again.commit(typed_digest(b"other"))
        assert caught.value.actual == typed_digest(b"content")
        assert await stored_digests(stores.blobs) == {typed_digest(b"content")}

    async def test_repeated_commit_fails_after_the_blob_is_deleted(self, stores: Stores) -> None:
        upload = await stores.uploads.begin()
        await upload.write(b"content")
        await upload.commit(typed_digest(b"content"))
        again = await stores.uploads.resume(upload.upload_id)
        await stores.blobs.delete(typed_digest(b"content"))
        with pytest.raises(UploadNotFound):
            await again.commit(typed_digest(b"content"))
        with pytest.raises(UploadNotFound):
            await stores.uploads.resume(upload.upload_id)

    async def test_committed_upload_cannot_be_resumed_after_its_blob_is_deleted(self, stores: Stores) -> None:
        upload = await stores.uploads.begin()
        await upload.commit(typed_digest(b""))
        await stores.blobs.delete(typed_digest(b""))
        with pytest.raises(UploadNotFound):
            await stores.uploads.resume(upload.upload_id)

    async def test_abort_leaves_an_upload_that_another_request_has_locked(self, stores: Stores) -> None:
        upload = await stores.uploads.begin()
        await upload.commit(typed_digest(b""))
        again = await stores.other_uploads.resume(upload.upload_id)
        await upload.abort()
        assert (await again.commit(typed_digest(b""))).size_bytes == 0
        await again.abort()

    async def test_concurrent_commits_of_the_same_blob_all_succeed(self, stores: Stores) -> None:
        content = noise(300_000)
        digest = typed_digest(content)
        gateways = (stores.uploads, stores.other_uploads) * 4
        uploads = [await gateway.begin() for gateway in gateways]
        for upload in uploads:
            await upload.write(content)
        async with asyncio.timeout(DEADLINE_SECONDS):
            facts = await asyncio.gather(*(upload.commit(digest) for upload in uploads))
        assert [fact.size_bytes for fact in facts] == [len(content)] * len(uploads)
        assert await stored_digests(stores.blobs) == {digest}
        assert await pull(stores.blobs, digest, 65_537) == content

    @pytest.mark.parametrize("hint", ["sha256", "sha512", "md5"])
    @pytest.mark.parametrize("algorithm", ["sha256", "sha512"])
    async def test_initial_algorithm_is_only_a_hint(self, stores: Stores, hint: str, algorithm: str) -> None:
        content = noise(MIB + 5)
        digest = typed_digest(content, algorithm)
        upload = await stores.uploads.begin(hint)
        await upload.write(content[:9])
        await upload.suspend()
        upload = await stores.other_uploads.resume(upload.upload_id)
        await upload.write(content[9:])
        assert (await upload.commit(digest)).size_bytes == len(content)
        assert await stored_digests(stores.blobs) == {digest}
        assert await pull(stores.blobs, digest) == content

    async def test_aborted_upload_cannot_be_resumed(self, stores: Stores) -> None:
        upload = await stores.uploads.begin()
        await upload.write(noise(2 * MIB))
        await upload.abort()
        await upload.abort()
        await upload.suspend()
        with pytest.raises(UploadNotFound):
            await stores.uploads.resume(upload.upload_id)
        with pytest.raises(RuntimeError):
            await upload.commit(typed_digest(b""))

    async def test_idle_uploads_expire_and_locked_ones_do_not(self, stores: Stores) -> None:
        idle = await stores.uploads.begin()
        await idle.write(b"left behind")
        await idle.suspend()
        committed = await stores.uploads.begin()
        await committed.commit(typed_digest(b""))
        busy = await stores.uploads.begin()
        assert (
            await stores.other_uploads.remove_expired(3600.0)
            == await stores.other_uploads.remove_expired(ANY_IDLE_TIME, "f" * 8)
            == 0
        )
        assert await stores.other_uploads.remove_expired(ANY_IDLE_TIME) == 2
        for gone in (idle, committed):
            with pytest.raises(UploadNotFound):
                await stores.uploads.resume(gone.upload_id)
        await busy.write(b"still held")
        assert (await busy.commit(typed_digest(b"still held"))).size_bytes == 10
        assert await stored_digests(stores.blobs) == {typed_digest(b"still held"), typed_digest(b"")}

    async def test_open_uploads_are_counted(self, stores: Stores) -> None:
        assert (await stores.uploads.count()).total() == 0
        uploads = [await stores.uploads.begin("sha256", owner) for owner in ("0a" * 4, "0b" * 4, "0a" * 4)]
        assert await stores.uploads.count() == {"0a" * 4: 2, "0b" * 4: 1}
        await uploads[0].suspend()
        await uploads[1].abort()
        await wait_for_count(stores.other_uploads, 2)
        await wait_for_count(stores.uploads, 2)
        await uploads[2].abort()

    async def test_open_reader_still_works_after_its_blob_is_deleted(self, stores: Stores) -> None:
        content = noise(MIB)
        digest = await push(stores, content)
        reader = await stores.blobs.open(digest)
        await stores.blobs.delete(digest)
        await stores.blobs.delete(digest)
        with pytest.raises(BlobNotFound):
            await stores.blobs.open(digest)
        assert await reader.read(0, MIB) == content
        reader.close()
        assert await push(stores, content) == digest
        assert await pull(stores.blobs, digest) == content

    async def test_every_blob_is_listed(self, stores: Stores) -> None:
        pushed = {
            await push(stores, b"%d" % number, algorithm) for number in range(6) for algorithm in ("sha256", "sha512")
        }
        assert await stored_digests(stores.blobs) == pushed
        assert stores.blobs.store_id == STORE_ID

    def test_chunk_sizes_do_not_affect_the_blob(self, make: MakeStores) -> None:
        stores = make()

        async def receive(sizes: list[int], suspended: int) -> None:
            content = noise(sum(sizes), len(sizes))
            upload = await stores.uploads.begin()
            for number, size in enumerate(sizes):
                if number == suspended:
                    await upload.suspend()
                    upload = await stores.other_uploads.resume(upload.upload_id)
                await upload.write(content[upload.offset : upload.offset + size])
            assert (await upload.commit(typed_digest(content))).size_bytes == len(content)
            assert await pull(stores.blobs, typed_digest(content)) == content
            await upload.abort()
            await stores.blobs.delete(typed_digest(content))

        size = st.sampled_from([0, 1, 63, 64, 65, 4095, 4096, 65_537, MIB - 1, MIB, MIB + 1, 2 * MIB + 7])

        @settings(max_examples=examples(50))
        @given(sizes=st.lists(size, max_size=8), suspended=st.integers(0, 8))
        def check(sizes: list[int], suspended: int) -> None:
            asyncio.run(receive(sizes, suspended))

        check()

    async def test_upload_of_many_tiny_chunks(self, stores: Stores) -> None:
        content = noise(5000)
        upload = await stores.uploads.begin()
        for position in range(0, len(content), 3):
            await upload.write(content[position : position + 3])
        assert (await upload.commit(typed_digest(content))).size_bytes == len(content)

    async def test_cancelled_write_leaves_a_resumable_prefix(self, stores: Stores) -> None:
        content = noise(8 * MIB)
        for steps in (0, 1, 2, 3, 5, 8, 13):
            upload = await stores.uploads.begin()
            writing = asyncio.create_task(_write_then_suspend(upload, content, 300_000))
            for _ in range(steps):
                await asyncio.sleep(0)
            writing.cancel()
            await asyncio.gather(writing, return_exceptions=True)
            await upload.suspend()
            upload = await resume_when_free(stores.other_uploads, upload.upload_id)
            assert 0 <= upload.offset <= len(content)
            await upload.write(content[upload.offset :])
            assert (await upload.commit(typed_digest(content))).size_bytes == len(content)
            await upload.abort()

    async def test_cancelled_commit_can_be_retried(self, stores: Stores) -> None:
        for steps in range(4):
            content = noise(2 * MIB, steps)
            upload = await stores.uploads.begin()
            await upload.write(content)
            committing = asyncio.create_task(upload.commit(typed_digest(content)))
            for _ in range(steps):
                await asyncio.sleep(0)
            committing.cancel()
            await asyncio.gather(committing, return_exceptions=True)
            await upload.suspend()
            upload = await resume_when_free(stores.other_uploads, upload.upload_id)
            assert (await upload.commit(typed_digest(content))).size_bytes == len(content)
            await upload.abort()


async def _write_then_suspend(upload: Upload, content: bytes, chunk_bytes: int) -> None:
    try:
        for position in range(0, len(content), chunk_bytes):
            await upload.write(content[position : position + chunk_bytes])
    finally:
        await upload.suspend()
