"""Data objects are deleted only after a recorded deletion, or on command."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from unittest.mock import AsyncMock

import msgspec
import pytest

from bench.harness.s3_server import SeaweedServer
from consensus.model.names import Digest
from consensus.system import clock, entropy
from node.storage.bucket import objects
from node.storage.bucket import store as store_module
from node.storage.bucket.cleanup import BucketCleanup
from node.storage.bucket.links import link_key
from node.storage.protection import log_replaced_ms, protect_blobs
from replication.stores import StoreFailed
from tests.support.storage.buckets import BucketStores
from tests.support.storage.suite import pull, push

pytestmark = pytest.mark.e2e


@pytest.fixture
def bucket(s3_server: SeaweedServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[BucketStores]:
    monkeypatch.setattr(store_module, "LINK_CACHE_SECONDS", 0.0)
    with BucketStores(s3_server, tmp_path / "node") as stores:
        yield stores


def clean_up(bucket: BucketStores) -> None:
    for _ in range(2):
        bucket.clean_up(min_age_seconds=-60)


def put(bucket: BucketStores, key: str, content: bytes = b"") -> None:
    bucket.s3.wait(bucket.s3.call("put_object", Key=bucket.config.prefix + key, Body=content))


async def test_object_with_an_unreadable_link_is_kept_until_the_command(bucket: BucketStores) -> None:
    await push(bucket.stores(), b"only copy")
    (link,) = bucket.objects("blobs/")
    put(bucket, f"{link}.renamed")
    bucket.s3.wait(bucket.s3.delete([link]))
    linked = await push(bucket.stores(), b"linked")
    clean_up(bucket)
    assert len(bucket.objects("bytes/")) == 2

    store = bucket.store()
    assert await store.unknown_objects(600) == {}
    unknown = await store.unknown_objects(-60)
    assert [*unknown.values()] == [len(b"only copy")]
    assert await store.delete_unknown_objects(unknown) == 1
    assert len(bucket.objects("bytes/")) == 1
    assert await pull(store, linked) == b"linked"


async def test_link_without_data_does_not_supersede_the_intact_copy(bucket: BucketStores) -> None:
    digest = await push(bucket.stores(), b"content")
    put(bucket, link_key(digest, "00000000-0000-0000-0000-000000000000", len(b"content")))
    keys = bucket.objects()
    clean_up(bucket)
    assert bucket.objects() == keys


async def test_erasure_finds_unlinked_copies_and_spares_a_blob_that_is_pushed_again(bucket: BucketStores) -> None:
    needed = await push(bucket.stores(), b"needed")
    put(bucket, f"bytes/{entropy.new_uuid()}", b"others")
    expected = bucket.objects()
    expected_data = bucket.objects("bytes/")
    secret = await push(bucket.stores(), b"secret")
    put(bucket, f"bytes/{entropy.new_uuid()}", b"secret")

    async def still_unused() -> list[Digest]:
        return [secret, needed] if bucket.objects("blobs/") else [secret]

    assert await bucket.store().erase([secret, needed], still_unused, {secret: 6, needed: 6}) == {secret}
    assert bucket.objects("bytes/") == expected_data
    clean_up(bucket)  # This removes the deletion marker of the spared blob.
    assert bucket.objects() == expected


async def test_versioning_is_reported(s3_server: SeaweedServer, tmp_path: Path) -> None:
    bucket = BucketStores(s3_server, tmp_path / "node")
    bucket.config = msgspec.structs.replace(bucket.config, bucket=f"versions-{entropy.token_bytes(4).hex()}")
    with bucket:
        bucket.s3.wait(bucket.s3.call("create_bucket"))
        assert await bucket.store().retained_copies() == ""
        bucket.s3.wait(bucket.s3.call("put_bucket_versioning", VersioningConfiguration={"Status": "Enabled"}))
        assert "delete the noncurrent versions" in await bucket.store().retained_copies()


async def test_push_during_an_erasure_survives_a_crash(bucket: BucketStores, monkeypatch: pytest.MonkeyPatch) -> None:
    digest = await push(bucket.stores(), b"content")
    store = bucket.store()
    monkeypatch.setattr(store, "_restore_links", AsyncMock(side_effect=StoreFailed("crash")))
    checks = 0

    async def push_after_the_first_check() -> list[Digest]:
        nonlocal checks
        checks += 1
        if checks > 1:
            return []
        return [await push(bucket.stores(), b"content")]

    with pytest.raises(StoreFailed, match="crash"):
        await store.erase([digest], push_after_the_first_check, {})
    clean_up(bucket)
    assert await pull(bucket.store(), digest) == b"content"


async def test_push_does_not_rely_on_a_new_link_without_data(bucket: BucketStores) -> None:
    digest = await push(bucket.stores(), b"content")
    bucket.s3.wait(bucket.s3.delete(bucket.objects("bytes/")))
    assert not bucket.store().confirm(digest, len(b"content"))


async def test_rollback_of_the_log_under_a_slow_clock_protects_every_blob(bucket: BucketStores) -> None:
    digest = await push(bucket.stores(), b"pushed again in the lost part of the log")
    store = bucket.store()
    an_hour_ago_ms = clock.wall_ms() - 3_600_000
    assert await store.stored_before([digest], an_hour_ago_ms / 1000) == []

    await protect_blobs(store, an_hour_ago_ms)
    assert await store.stored_before([digest], await log_replaced_ms(store) / 1000) == [digest]


def test_listing_continues_past_the_directories_of_deleted_links(bucket: BucketStores) -> None:
    keys = [f"blobs/sha256/{number:02}/link" for number in range(30)]
    for key in keys:
        put(bucket, key)
    bucket.s3.wait(bucket.s3.delete(keys[1:5]))

    async def list_keys() -> list[str]:
        return [listed.key async for page in bucket.s3.pages("blobs/", limit=10) for listed in page.objects]

    assert bucket.s3.wait(list_keys()) == [keys[0], *keys[5:]]


async def test_object_that_was_linked_again_survives_an_incomplete_listing(bucket: BucketStores) -> None:
    store = bucket.store()
    await store.renew_listing()
    digest = await push(bucket.stores(), b"content")
    (data_key,) = bucket.objects("bytes/")
    bucket.s3.wait(objects.mark_deleted(bucket.s3, {data_key.removeprefix("bytes/"): digest}))

    bucket.s3.wait(BucketCleanup(bucket.s3, store.listing, min_age_seconds=-60).run_round())
    assert await pull(store, digest) == b"content"


async def test_random_blobs_come_from_the_whole_listing(bucket: BucketStores) -> None:
    store = bucket.store()
    assert store.random_listed_blob() is None
    digests = {await push(bucket.stores(), content) for content in (b"a", b"b", b"c")}
    await store.renew_listing()
    assert {store.random_listed_blob() for _ in range(500)} == digests
