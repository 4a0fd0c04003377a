"""The S3 store against a real server: the shared store suite, followed by the behaviour that is specific to S3."""

from __future__ import annotations

import asyncio
import errno
import os
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from bench.harness.s3_server import SeaweedServer
from consensus.system import clock
from node.config.buckets import S3Config
from node.storage.bucket import cleanup, client, s3, uploads
from node.storage.bucket.cleanup import BucketCleanup, CleanupResult
from node.storage.bucket.identity import resolve_store_id
from node.storage.bucket.multipart import MAX_IN_FLIGHT_BYTES
from node.storage.bucket.reader import READ_AHEAD_BYTES
from replication.stores import BlobNotFound, StoreFailed, UploadNotFound
from tests.support.content import MIB, noise, typed_digest
from tests.support.storage.bucket_suite import BucketSuite
from tests.support.storage.buckets import PART_BYTES, BucketStores
from tests.support.storage.buckets import settings as s3_settings
from tests.support.storage.faulty_s3 import FaultyS3Proxy, faulty_s3_proxy
from tests.support.storage.parts_suite import PartsSuite
from tests.support.storage.suite import StoreSuite, pull, push, stored_digests

# The budgets for sending and for reading ahead: 128 MiB, a third of the upload. About 100 MiB is usual.
MEMORY_BYTES = MAX_IN_FLIGHT_BYTES + READ_AHEAD_BYTES


pytestmark = [pytest.mark.e2e, pytest.mark.timeout(300)]  # The timeout allows for a busy machine.


@pytest.fixture(autouse=True)
def long_drain_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give parts enough time to be sent on a busy machine, so that none is cancelled and sent again."""
    monkeypatch.setattr(uploads, "DRAIN_SECONDS", 60.0)


@pytest.fixture
def buckets(s3_server: SeaweedServer, tmp_path: Path) -> Iterator[BucketStores]:
    with BucketStores(s3_server, tmp_path / "node") as buckets:
        yield buckets


@pytest.fixture
def proxy(s3_server: SeaweedServer) -> Iterator[FaultyS3Proxy]:
    with faulty_s3_proxy(s3_server.endpoint) as proxy:
        yield proxy


@pytest.fixture
def attempts() -> int:
    """The number of attempts per S3 request. Tests parametrize this to skip the backoff between retries."""
    return client.ATTEMPTS


@pytest.fixture
def proxied_buckets(
    s3_server: SeaweedServer, tmp_path: Path, proxy: FaultyS3Proxy, attempts: int, monkeypatch: pytest.MonkeyPatch
) -> Iterator[BucketStores]:
    monkeypatch.setattr(s3, "ATTEMPTS", attempts)
    with BucketStores(s3_server, tmp_path / "node", endpoint=proxy.endpoint) as buckets:
        yield buckets


class TestS3Store(BucketSuite, PartsSuite, StoreSuite):
    @pytest.fixture
    def settings(self, s3_server: SeaweedServer) -> S3Config:
        return s3_settings(s3_server)


async def test_parts_are_sent_during_the_upload_and_another_gateway_resumes(buckets: BucketStores) -> None:
    stores, content = buckets.stores(), noise(3 * PART_BYTES + 99)
    upload = await stores.uploads.begin()
    for position in range(0, 2 * PART_BYTES + MIB, MIB):
        await upload.write(content[position : position + MIB])
    await upload.suspend()
    (multipart,) = buckets.multipart_uploads()
    upload = await stores.other_uploads.resume(upload.upload_id)
    await upload.write(content[upload.offset :])
    await upload.suspend()
    assert buckets.multipart_uploads() == [multipart]
    upload = await stores.uploads.resume(upload.upload_id)
    await upload.commit(typed_digest(content))
    assert buckets.multipart_uploads() == []
    assert await pull(stores.blobs, typed_digest(content)) == content
    assert [key.partition("/")[0] for key in buckets.objects()] == ["blobs", "bytes"]
    assert not (buckets.data / "uploads" / upload.upload_id / "data").exists()


async def test_resumed_upload_does_not_resend_finished_parts(
    proxied_buckets: BucketStores, proxy: FaultyS3Proxy
) -> None:
    stores, content = proxied_buckets.stores(), noise(6 * PART_BYTES)
    upload = await stores.uploads.begin()
    for start in range(0, len(content), PART_BYTES):
        await upload.write(content[start : start + PART_BYTES])
        await upload.suspend()
        upload = await stores.other_uploads.resume(upload.upload_id)
    await upload.commit(typed_digest(content))
    assert proxy.sent_bytes < 2 * len(content)  # A part that is in flight when a request ends may be sent again.
    assert await pull(stores.blobs, typed_digest(content)) == content


async def test_throttled_requests_are_retried(proxied_buckets: BucketStores, proxy: FaultyS3Proxy) -> None:
    stores, content = proxied_buckets.stores(), noise(2 * PART_BYTES)
    upload = await stores.uploads.begin()
    proxy.busy_requests = 2
    await upload.write(content)
    digest = (await upload.commit(typed_digest(content))).digest
    proxy.busy_requests = 2
    assert await pull(stores.blobs, digest) == content
    assert proxy.busy_requests == 0


@pytest.mark.parametrize("attempts", [1, pytest.param(client.ATTEMPTS, marks=pytest.mark.slow)])
async def test_outage_fails_requests_but_loses_no_uploaded_bytes(
    proxied_buckets: BucketStores, proxy: FaultyS3Proxy
) -> None:
    """The outage lasts until both calls have failed, which proves that they do not wait for it to end."""
    stores, content = proxied_buckets.stores(), noise(PART_BYTES + MIB)
    known = await push(stores, b"known")
    proxy.is_down = True
    upload = await stores.uploads.begin()
    await upload.write(content)
    with pytest.raises(StoreFailed):
        await upload.commit(typed_digest(content))
    with pytest.raises(StoreFailed):  # An outage must not be reported as BlobNotFound.
        await proxied_buckets.store().stat(known)
    proxy.is_down = False
    upload = await stores.other_uploads.resume(upload.upload_id)
    assert upload.offset == len(content)
    await upload.commit(typed_digest(content))
    assert await pull(stores.blobs, typed_digest(content)) == content


async def test_adopted_file_respects_the_maximum_part_count(
    buckets: BucketStores, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.storage.bucket.multipart.MAX_OBJECT_PARTS", 2)
    store, content = buckets.store(), noise(2 * PART_BYTES + 99)
    file = buckets.data / "data"
    file.write_bytes(content)
    await asyncio.to_thread(store.adopt, file, typed_digest(content), len(content))
    assert await pull(store, typed_digest(content)) == content
    (key,) = buckets.objects("bytes/")
    found = buckets.s3.wait(buckets.s3.call("head_object", Key=buckets.config.prefix + key))
    assert found["ETag"].endswith('-2"')


async def test_delete_error_inside_a_200_response_is_raised(
    proxied_buckets: BucketStores, proxy: FaultyS3Proxy
) -> None:
    stores = proxied_buckets.stores()
    digest = await push(stores, b"content")
    proxy.denies_deletes = True
    with pytest.raises(StoreFailed, match="AccessDenied"):
        await stores.blobs.delete(digest)


@pytest.mark.parametrize("attempts", [1])
async def test_commit_retried_after_a_failed_link_resends_no_full_part(
    proxied_buckets: BucketStores, proxy: FaultyS3Proxy
) -> None:
    stores, content = proxied_buckets.stores(), noise(PART_BYTES + MIB)
    upload = await stores.uploads.begin()
    await upload.write(content)
    proxy.drop_path = "/blobs/"  # The data is stored, but writing the link object fails.
    with pytest.raises(StoreFailed):
        await upload.commit(typed_digest(content))
    proxy.drop_path, proxy.sent_bytes = "", 0
    upload = await stores.uploads.resume(upload.upload_id)
    await upload.commit(typed_digest(content))
    assert proxy.sent_bytes < 2 * MIB
    assert await pull(stores.blobs, typed_digest(content)) == content


async def test_disk_write_error_before_sending_creates_no_blob(
    buckets: BucketStores, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail_write_back(descriptor: int) -> None:
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    stores, content = buckets.stores(), noise(PART_BYTES + 7)
    upload = await stores.uploads.begin()
    await upload.write(content)
    with monkeypatch.context() as patched:
        patched.setattr("node.storage.bucket.store.check_write_back", fail_write_back)
        with pytest.raises(StoreFailed):
            await upload.commit(typed_digest(content))
    assert buckets.objects("blobs/") == []
    with pytest.raises(UploadNotFound):  # The kernel reports the error only once, so the upload is removed.
        await stores.uploads.resume(upload.upload_id)
    assert await pull(stores.blobs, await push(stores, content)) == content


async def test_two_nodes_on_one_bucket_share_one_store(
    s3_server: SeaweedServer, buckets: BucketStores, tmp_path: Path
) -> None:
    with BucketStores(s3_server, tmp_path / "other", prefix=buckets.config.prefix) as others:
        mine, theirs = buckets.stores(), others.stores()
        content = noise(PART_BYTES + 7)
        digest = await push(mine, content)
        assert await pull(theirs.blobs, digest) == content
        await push(theirs, content)
        assert len(buckets.objects("blobs/")) == 1  # An existing blob is not stored twice.
        assert await stored_digests(mine.blobs) == await stored_digests(theirs.blobs) == {digest}
        assert [await buckets.store().is_maintainer(), await others.store().is_maintainer()] == [True, False]


async def test_presigned_url_is_readable_without_credentials(buckets: BucketStores) -> None:
    stores = buckets.stores()
    digest = await push(stores, b"content")
    link = await buckets.store().presign_url(digest)
    with await asyncio.to_thread(urllib.request.urlopen, link, timeout=60) as response:
        assert response.read() == b"content"
    with pytest.raises(BlobNotFound):
        await buckets.store().presign_url(typed_digest(b"absent"))


async def test_every_object_uses_server_side_encryption(s3_server: SeaweedServer, tmp_path: Path) -> None:
    with BucketStores(s3_server, tmp_path / "node", encryption="AES256") as buckets:
        stores = buckets.stores()
        for content in (b"small", noise(PART_BYTES + 7)):
            assert await pull(stores.blobs, await push(stores, content)) == content
        record_file = tmp_path / "note"
        assert resolve_store_id(buckets.s3, record_file, "1" * 32, "eu")
        assert await buckets.store().is_maintainer()
        assert {key.partition("/")[0] for key in buckets.objects()} == {"STORE", "MAINTENANCE_LEASE", "blobs", "bytes"}
        for key in buckets.objects():
            found = buckets.s3.wait(buckets.s3.call("head_object", Key=buckets.config.prefix + key))
            assert found["ServerSideEncryption"] == "AES256"


@pytest.mark.slow
def test_memory_use_is_independent_of_the_upload_size(s3_server: SeaweedServer, tmp_path: Path) -> None:
    command = [sys.executable, "-m", "tests.support.storage.s3_worker"]
    arguments = [str(tmp_path / "node"), s3_server.endpoint, str(s3_server.credentials)]
    root = Path(__file__).parents[4]
    output = subprocess.run([*command, *arguments], cwd=root, check=True, text=True, stdout=subprocess.PIPE).stdout
    assert int(output) < MEMORY_BYTES


async def begin_multipart(buckets: BucketStores) -> None:
    """Leave a suspended upload that has a multipart upload in the bucket."""
    upload = await buckets.uploads().begin()
    for number in range(PART_BYTES // MIB + 3):
        await upload.write(noise(MIB, number))
    await upload.suspend()
    assert len(buckets.multipart_uploads()) == 1


class TestRemoval:
    """Old objects are removed, but never one that a concurrent push may rely on."""

    async def test_recent_blob_is_not_removed(self, buckets: BucketStores) -> None:
        stores, store = buckets.stores(), buckets.store()
        digest = await push(stores, b"content")
        later = clock.wall_ms() / 1000 + 60
        assert store.older_than([digest, typed_digest(b"absent")], later) == []
        assert store.remove_older_than([digest], later) == 0
        assert await pull(stores.blobs, digest) == b"content"

    async def test_push_stores_a_new_copy_of_a_removable_blob(self, s3_server: SeaweedServer, tmp_path: Path) -> None:
        with BucketStores(s3_server, tmp_path / "node", age_margin_seconds=-60) as buckets:
            stores, store = buckets.stores(), buckets.store()
            digest = await push(stores, b"content")
            assert len(buckets.objects("blobs/")) == 1
            await push(stores, b"content")
            assert len(buckets.objects("blobs/")) == 2
            reader = await store.open(digest)
            assert store.older_than([digest], clock.wall_ms() / 1000) == [digest]
            assert store.remove_older_than([digest], clock.wall_ms() / 1000) == len(b"content")
            assert buckets.objects("blobs/") == []
            assert await reader.read(0, 99) == b"content"

    async def test_confirmed_blob_survives_removal_of_its_earlier_links(
        self, s3_server: SeaweedServer, tmp_path: Path
    ) -> None:
        """A new push may rely on an old layer, in every region that needs a copy of it."""
        with BucketStores(s3_server, tmp_path / "node", age_margin_seconds=-60) as buckets:
            digest = await push(buckets.stores(), b"content")
            earlier_links = buckets.objects("blobs/")
            assert buckets.store().confirm(digest, len(b"content"))
            buckets.s3.wait(buckets.s3.delete(earlier_links))
            assert await pull(buckets.store(), digest) == b"content"
            buckets.s3.wait(buckets.s3.delete(buckets.objects("bytes/")))
            assert not buckets.store().confirm(digest, len(b"content"))

    async def test_unreferenced_object_is_removed_only_long_after_its_link(
        self, s3_server: SeaweedServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        async def is_old(*_: object) -> bool:
            return True

        monkeypatch.setattr(BucketCleanup, "_is_old", is_old)
        with BucketStores(s3_server, tmp_path / "node", age_margin_seconds=-60) as buckets:
            stores = buckets.stores()
            kept, gone = await push(stores, b"kept"), await push(stores, b"gone")
            await push(stores, b"kept")
            await stores.blobs.delete(gone)
            assert len(buckets.objects("bytes/")) == 2
            assert buckets.clean_up() == CleanupResult(multipart_uploads=0, links=1, objects=0)
            monkeypatch.setattr(cleanup, "MIN_MARKER_SECONDS", -60.0)
            assert buckets.clean_up() == CleanupResult(multipart_uploads=0, links=0, objects=1)
            assert len(buckets.objects("bytes/")) == 1
            assert await pull(stores.blobs, kept) == b"kept"

    async def test_cleanup_keeps_recent_objects_and_uploads(
        self, buckets: BucketStores, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(cleanup, "MIN_MARKER_SECONDS", -60.0)
        stores = buckets.stores()
        digest = await push(stores, b"content")
        await stores.blobs.delete(digest)
        await begin_multipart(buckets)
        for _ in range(2):
            assert buckets.clean_up() == CleanupResult(multipart_uploads=0, links=0, objects=0)
