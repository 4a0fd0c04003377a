"""The tests that every service must pass, besides the suite for all stores: the guarantees that `BucketClient` states,
and the behavior that rests on them. A subclass provides the fixture `settings`.
"""

from __future__ import annotations

import asyncio
import urllib.request
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import urlencode, urlsplit

import msgspec
import pytest

from consensus.system import clock
from node.config.buckets import AzureConfig, BucketConfig, GcsConfig
from node.features.operations.backup.archive import open_archive
from node.features.operations.backup.streams import DamagedContent
from node.storage.bucket import uploads
from node.storage.bucket.cleanup import CleanupResult
from node.storage.bucket.client import BucketErrorResponse
from node.storage.bucket.identity import resolve_store_id
from node.storage.bucket.lease import MaintenanceLease
from replication.stores import DigestMismatch, InvalidStore, StoreFailed, StoreUnavailable
from tests.support.content import MIB, noise, typed_digest
from tests.support.storage.buckets import PART_BYTES, RACING_WRITERS, StoresInBucket, with_new_prefix
from tests.support.storage.faulty_s3 import faulty_s3_proxy
from tests.support.storage.suite import MakeStores, pull, push
from tests.support.waiting import eventually

CLUSTER = "1" * 32


def backup_url(settings: BucketConfig) -> str:
    """Return the destination for backups in this bucket."""
    options = {"endpoint": settings.endpoint, "credentials": settings.credentials, "part_bytes": PART_BYTES}
    if isinstance(settings, AzureConfig):
        return f"az://{settings.container}/{settings.prefix}?{urlencode(options | {'account': settings.account})}"
    scheme = "gs" if isinstance(settings, GcsConfig) else "s3"
    return f"{scheme}://{settings.bucket}/{settings.prefix}?{urlencode(options)}"


class BucketSuite:
    @pytest.fixture
    def bucket(
        self, settings: BucketConfig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> Iterator[StoresInBucket]:
        monkeypatch.setattr(uploads, "DRAIN_SECONDS", 60.0)  # No part is cancelled on a busy machine.
        with StoresInBucket(with_new_prefix(settings), tmp_path / "node") as stores:
            yield stores

    @pytest.fixture
    def make(self, bucket: StoresInBucket) -> MakeStores:
        return bucket.stores

    def test_listing_is_ordered_and_complete_over_several_pages(self, bucket: StoresInBucket) -> None:
        client = bucket.client
        keys = ["blobs/a/1", "blobs/a/2", "blobs/ab/1", "blobs/b/1", "blobs/b/2"]
        for key in ("bytes/1", *reversed(keys)):
            client.wait(client.put(key, key.encode()))

        async def list_in_pairs() -> list[tuple[str, int]]:
            return [(entry.key, entry.size_bytes) async for page in client.pages("blobs/", 2) for entry in page.objects]

        assert client.wait(list_in_pairs()) == [(key, len(key)) for key in keys]
        assert client.wait(client.find("blobs/a")) is None
        client.wait(client.delete([*keys[1:], "absent"]))
        assert bucket.objects("blobs/") == keys[:1]

    def test_only_one_of_several_conditional_writes_succeeds(self, bucket: StoresInBucket) -> None:
        client = bucket.client
        writes = [client.submit(client.put("key", b"%d" % number, replace=False)) for number in range(RACING_WRITERS)]
        errors = [write.exception() for write in writes]

        assert all(isinstance(error, BucketErrorResponse) and error.is_conflict for error in errors if error)
        assert errors.count(None) == 1
        assert client.wait(client.read("key", 0, 1)) == b"%d" % errors.index(None)

    def test_replaced_object_gets_a_new_date(self, bucket: StoresInBucket) -> None:
        """Leases, deletion markers and the locks of backups are renewed by writing them again."""
        client = bucket.client
        client.wait(client.put("marker", b""))
        first = client.wait(client.head("marker"))
        assert first.size_bytes == 0
        assert 0 <= first.age_seconds < 60
        eventually(lambda: client.wait(client.now()) > first.written_at)

        client.wait(client.put("marker", b""))
        for found in (client.wait(client.head("marker")), client.wait(client.find("marker"))):
            assert found
            assert found.written_at > first.written_at

    def test_missing_object_and_missing_range_are_errors(self, bucket: StoresInBucket) -> None:
        client = bucket.client
        for request in (client.head("key"), client.read("key", 0, 1)):
            with pytest.raises(BucketErrorResponse) as raised:
                client.wait(request)
            assert raised.value.status == 404

        client.wait(client.put("key", b"short"))
        with pytest.raises(StoreFailed):
            client.wait(client.read("key", 2, 9))

    def test_late_part_and_late_abort_do_not_change_the_object(self, bucket: StoresInBucket) -> None:
        client = bucket.client
        upload_id = client.wait(client.begin_multipart("key"))
        tag = client.wait(client.put_part("key", upload_id, 1, b"content"))
        client.wait(client.complete_multipart("key", upload_id, [tag], replace=False))

        client.submit(client.put_part("key", upload_id, 1, b"another")).exception()
        client.submit(client.abort_multipart("key", upload_id)).exception()
        assert client.wait(client.read("key", 0, 7)) == b"content"

    async def test_another_process_completes_an_upload_with_the_stored_parts(self, bucket: StoresInBucket) -> None:
        content = noise(PART_BYTES + 3 * MIB)
        upload_id = await _suspended_upload(bucket, content)
        (unfinished,) = bucket.unfinished_uploads()

        with StoresInBucket(bucket.settings, bucket.data) as other:
            upload = await other.uploads().resume(upload_id)
            await upload.commit(typed_digest(content))
        assert bucket.objects("bytes/") == [unfinished]
        assert [key.partition("/")[0] for key in bucket.objects()] == ["blobs", "bytes"]
        assert await pull(bucket.store(), typed_digest(content)) == content

    async def test_cleanup_removes_only_old_parts_and_they_are_sent_again(self, bucket: StoresInBucket) -> None:
        content = noise(PART_BYTES + 3 * MIB)
        upload_id = await _suspended_upload(bucket, content)
        assert bucket.clean_up().multipart_uploads == 0
        assert bucket.clean_up(min_age_seconds=-60).multipart_uploads == 1
        assert bucket.unfinished_uploads() == bucket.objects() == []

        upload = await bucket.uploads().resume(upload_id)
        await upload.commit(typed_digest(content))
        assert await pull(bucket.store(), typed_digest(content)) == content

    async def test_rejected_upload_leaves_no_parts(self, bucket: StoresInBucket) -> None:
        upload = await bucket.uploads().resume(await _suspended_upload(bucket, noise(PART_BYTES + 3 * MIB)))
        with pytest.raises(DigestMismatch):
            await upload.commit(typed_digest(b"something else"))
        await asyncio.to_thread(eventually, lambda: not bucket.unfinished_uploads() and not bucket.objects())

    async def test_garbage_collection_removes_only_old_and_unlinked_objects(self, bucket: StoresInBucket) -> None:
        kept = await push(bucket.stores(), b"kept")
        gone = await push(bucket.stores(), b"gone")
        store = bucket.store()
        now = clock.wall_ms() / 1000
        assert store.remove_older_than([gone], now) == 0

        store.age_margin_seconds = -60
        assert store.confirm(kept, len(b"kept"))
        assert store.remove_older_than([gone], now) == len(b"gone")
        assert bucket.clean_up(min_age_seconds=-60) == CleanupResult(multipart_uploads=0, links=1, objects=1)
        assert len(bucket.objects("bytes/")) == 1
        assert await pull(store, kept) == b"kept"

    def test_nodes_agree_on_one_store_and_one_maintainer(self, bucket: StoresInBucket, tmp_path: Path) -> None:
        client = bucket.client
        with ThreadPoolExecutor(4) as threads:
            store_ids = {*threads.map(lambda node: resolve_store_id(client, tmp_path / node, CLUSTER, "eu"), "abcd")}
        assert len(store_ids) == 1

        assert [client.wait(MaintenanceLease(client, node).is_held()) for node in "aba"] == [True, False, True]
        assert client.wait(MaintenanceLease(client, "b", ttl_seconds=-60).is_held())

    def test_missing_bucket_is_reported_with_its_setting(self, settings: BucketConfig, tmp_path: Path) -> None:
        missing = msgspec.structs.replace(settings, **{settings.bucket_key.partition(".")[2]: "missing"})
        with (
            StoresInBucket(missing, tmp_path / "node") as bucket,
            pytest.raises(InvalidStore, match=f"does not exist: create it, or correct {settings.bucket_key}"),
        ):
            resolve_store_id(bucket.client, tmp_path / "record", CLUSTER, "eu")

    async def test_signed_url_needs_no_credentials(self, bucket: StoresInBucket) -> None:
        url = await bucket.store().presign_url(await push(bucket.stores(), b"content"))
        with await asyncio.to_thread(urllib.request.urlopen, url, timeout=60) as response:
            assert response.read() == b"content"

    async def test_throttling_is_retried_and_an_outage_is_not_a_missing_blob(self, bucket: StoresInBucket) -> None:
        digest = await push(bucket.stores(), b"content")
        endpoint = urlsplit(bucket.settings.endpoint)
        with faulty_s3_proxy(f"http://{endpoint.netloc}") as proxy:
            proxied = msgspec.structs.replace(bucket.settings, endpoint=proxy.endpoint + endpoint.path)
            with StoresInBucket(proxied, bucket.data) as other:
                proxy.busy_requests = 1
                assert await pull(other.store(), digest) == b"content"

                proxy.is_down = True
                with pytest.raises(StoreUnavailable):
                    await other.store().probe_write(0.2)

    async def test_backup_destination_stores_lists_and_deletes_files(self, bucket: StoresInBucket) -> None:
        async def chunks(content: bytes) -> AsyncIterator[bytes]:
            yield content

        large = noise(PART_BYTES + 7)
        async with open_archive(backup_url(bucket.settings), "", create=True) as archive:
            destination = archive.destination
            await destination.write("files/large", chunks(large), len(large))
            await destination.write("files/small", chunks(b"first"), replace=False)
            await destination.write("files/small", chunks(b"the second"), replace=False)
            files = await destination.files("files/")
            assert {name: file.size_bytes for name, file in files.items()} == {
                "files/large": len(large),
                "files/small": 5,
            }
            assert b"".join([chunk async for chunk in destination.read("files/large")]) == large

            await destination.delete(files)
            with pytest.raises(DamagedContent, match="missing"):
                await anext(destination.read("files/small"))


async def _suspended_upload(bucket: StoresInBucket, content: bytes) -> str:
    upload = await bucket.uploads().begin()
    for start in range(0, len(content), MIB):
        await upload.write(content[start : start + MIB])
    await upload.suspend()
    return upload.upload_id
