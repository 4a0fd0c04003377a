"""`verify_stored` reads a blob each time, and quarantines a corrupt copy without deleting its data."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from bench.harness.s3_server import SeaweedServer
from node.registry.integrity.table import CopyTable
from node.registry.integrity.verifier import CorruptCopy, PullVerifier
from node.storage.filesystem import QUARANTINE_DIRECTORY
from node.storage.verification import verify_stored
from replication.stores import StoreUnavailable
from tests.support.content import MIB, noise
from tests.support.storage.buckets import BucketStores
from tests.support.storage.file_stores import FileStores, add_blob, flip_bit
from tests.support.storage.suite import pull, push


async def test_corrupt_file_is_quarantined(tmp_path: Path) -> None:
    with FileStores(tmp_path) as files:
        store = files.store()
        assert await verify_stored(store, add_blob(store, b""))
        digest = add_blob(store, noise(MIB + 1))
        assert await verify_stored(store, digest)

        flip_bit(store.path(digest), MIB)
        store.injected_outage = lambda: "the disk is gone"
        with pytest.raises(StoreUnavailable):
            await verify_stored(store, digest)
        store.injected_outage = lambda: ""

        assert [await verify_stored(store, digest), await verify_stored(store, digest)] == [False, False]
        assert not store.contains(digest)
        assert len(list((store.directory / QUARANTINE_DIRECTORY).iterdir())) == 1


def damage_only_object(bucket: BucketStores, size_bytes: int) -> None:
    (key,) = bucket.objects("bytes/")
    bucket.s3.wait(bucket.s3.call("put_object", Key=bucket.config.prefix + key, Body=bytes(size_bytes)))


@pytest.mark.e2e
async def test_corrupt_object_is_unlinked_and_kept(s3_server: SeaweedServer, tmp_path: Path) -> None:
    content = noise(MIB + 1)
    with BucketStores(s3_server, tmp_path / "node") as bucket:
        store = bucket.store()
        digest = await push(bucket.stores(), content)
        assert await verify_stored(store, digest)

        damage_only_object(bucket, len(content))
        assert [await verify_stored(store, digest), await verify_stored(store, digest)] == [False, False]
        for _ in range(2):
            bucket.clean_up(min_age_seconds=-60)
        assert (len(bucket.objects("blobs/")), len(bucket.objects("bytes/"))) == (0, 1)

        await push(bucket.stores(), content)
        assert await pull(store, digest) == content


@pytest.mark.e2e
async def test_gateway_with_a_cached_link_does_not_use_a_corrupt_object(
    s3_server: SeaweedServer, tmp_path: Path
) -> None:
    repairs = []
    with BucketStores(s3_server, tmp_path / "node") as bucket:
        digest = await push(bucket.stores(), b"a layer")
        damage_only_object(bucket, len(b"a layer"))
        stores = [bucket.store(), bucket.store()]
        readers = [await store.open(digest) for store in stores]
        for store, reader in zip(stores, readers, strict=True):
            verifier = PullVerifier(store, CopyTable(tmp_path / "table", "salt"), tmp_path / "scrub")
            with closing(reader), pytest.raises(CorruptCopy):
                await verifier.check(digest, reader, "team", is_whole=True, repair=lambda: repairs.append(digest))
    assert repairs == [digest]
