"""Tests for the registry on a member whose state lags behind writes that other members have acknowledged."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path

import pytest

from chaos.harness.images import IMAGE_MANIFEST, build_index, build_manifest, descriptor_of
from consensus.model.names import Digest, RepositoryName, StoreId
from consensus.proposer import Proposer
from consensus.replica import Replica
from consensus.state.commands.blobs import BlobDescriptor, DeleteBlob, RecordBlobs
from consensus.state.read.view import ReadTxn, StateReader
from node.errors import BlobUnknown, ManifestUnknown, StateUnconfirmed, TagConflict
from node.registry.conditions import ANYTHING, Condition
from node.registry.purposes import CONTINUATION
from node.registry.service import Registry
from tests.support.content import typed_digest
from tests.support.registries import APP, V1, NoFastReads, Unconfirmed, make_registry, manifest_push, standalone_replica


class LaggingConsistency(NoFastReads):
    """The `Consistency` of a lagging member. The first read applies a write that was acknowledged elsewhere."""

    def __init__(self, views: StateReader, remote_write: Callable[[], Awaitable[object]]) -> None:
        self._views = views
        self._remote_write = remote_write
        self.reads = 0

    async def read[T](self, query: Callable[[ReadTxn], T]) -> T:
        self.reads += 1
        if self.reads == 1:
            await self._remote_write()
        return self._views.read_blocking(query)


LAYER = b"layer"


async def record_layer(replica: Replica, repository: RepositoryName = APP) -> Digest:
    digest = typed_digest(LAYER)
    descriptor = BlobDescriptor(digest, len(LAYER))
    await Proposer(replica, "elsewhere").propose(RecordBlobs(repository, StoreId("b" * 32), (descriptor,)))
    return digest


Read = Callable[[Registry, Digest], Awaitable[object]]
READS: dict[str, Read] = {
    "tag": lambda registry, digest: registry.resolve(APP, V1),
    "digest": lambda registry, digest: registry.resolve(APP, digest),
    "tags": lambda registry, digest: registry.tags(APP, None, 10),
}


@pytest.mark.parametrize("read", READS.values(), ids=READS)
async def test_read_sees_push_on_another_member(tmp_path: Path, read: Read) -> None:
    async with standalone_replica(tmp_path) as (replica, views):
        other_member = make_registry(replica, views)
        lagging = LaggingConsistency(views, lambda: other_member.push_manifest(APP, manifest_push(b"one")))
        digest = typed_digest(b"one")
        assert await read(make_registry(replica, views, lagging), digest)
        assert lagging.reads == 1


@pytest.mark.parametrize("read", READS.values(), ids=READS)
async def test_read_sees_delete_on_another_member(tmp_path: Path, read: Read) -> None:
    async with standalone_replica(tmp_path) as (replica, views):
        other_member = make_registry(replica, views)
        digest = (await other_member.push_manifest(APP, manifest_push(b"one"))).digest
        lagging = LaggingConsistency(views, lambda: other_member.delete_manifest(APP, digest))
        try:
            assert await read(make_registry(replica, views, lagging), digest) == []
        except ManifestUnknown:
            assert read is not READS["tags"]


async def test_catalog_and_referrers_see_writes_on_another_member(tmp_path: Path) -> None:
    async with standalone_replica(tmp_path) as (replica, views):
        other_member = make_registry(replica, views)
        lagging = LaggingConsistency(views, lambda: other_member.push_manifest(APP, manifest_push(b"one")))
        assert await make_registry(replica, views, lagging).repositories(None, 10) == ["team/app"]
        subject = Digest("sha256", "5" * 64)
        content = build_index([], subject=index_descriptor(subject))
        lagging = LaggingConsistency(
            views,
            lambda: other_member.push_manifest(APP, replace(manifest_push(content), media_type=OCI_INDEX, tags=())),
        )
        registry = make_registry(replica, views, lagging)
        assert len(await registry.referrers(APP, subject, None, None, 10)) == 1


OCI_INDEX = "application/vnd.oci.image.index.v1+json"


def index_descriptor(digest: Digest) -> dict[str, object]:
    return {"mediaType": OCI_INDEX, "digest": str(digest), "size": 1}


async def test_every_blob_lookup_confirms_state(tmp_path: Path) -> None:
    async with standalone_replica(tmp_path) as (replica, views):
        lagging = LaggingConsistency(views, lambda: record_layer(replica))
        registry = make_registry(replica, views, lagging)
        digest = typed_digest(LAYER)
        assert (await registry.blob(APP, digest)).size_bytes == len(LAYER)
        assert (await registry.blob(APP, digest)).size_bytes == len(LAYER)
        assert lagging.reads == 2
        with pytest.raises(BlobUnknown):
            await registry.blob(APP, Digest("sha256", "0" * 64))
        assert lagging.reads == 3


async def test_blob_deleted_on_another_member_is_unknown(tmp_path: Path) -> None:
    async with standalone_replica(tmp_path) as (replica, views):
        digest = await record_layer(replica)
        lagging = LaggingConsistency(views, lambda: Proposer(replica, "elsewhere").propose(DeleteBlob(APP, digest)))
        with pytest.raises(BlobUnknown):
            await make_registry(replica, views, lagging).blob(APP, digest)


async def test_unconfirmed_state_finds_blobs_but_never_reports_them_missing(tmp_path: Path) -> None:
    async with standalone_replica(tmp_path) as (replica, views):
        digest = await record_layer(replica)
        registry = make_registry(replica, views, Unconfirmed())
        assert (await registry.blob(APP, digest)).size_bytes == len(LAYER)
        with pytest.raises(StateUnconfirmed):
            await registry.blob(APP, Digest("sha256", "0" * 64))


@pytest.mark.parametrize("source", [APP, None])
async def test_blob_pushed_on_another_member_can_be_mounted(tmp_path: Path, source: RepositoryName | None) -> None:
    async with standalone_replica(tmp_path) as (replica, views):
        if source is None:
            await record_layer(replica)
        lagging = LaggingConsistency(views, lambda: record_layer(replica))
        digest = typed_digest(LAYER)
        assert await make_registry(replica, views, lagging).mount_blob(
            CONTINUATION, RepositoryName("other"), digest, source
        )
        assert lagging.reads == (0 if source is None else 1)


class ModIndexRecorder(NoFastReads):
    """A `Consistency` that records the highest mod index read. A real member waits until that index is stable."""

    def __init__(self, views: StateReader) -> None:
        self._views = views
        self.max_mod_index = 0

    async def read[T](self, query: Callable[[ReadTxn], T]) -> T:
        with self._views.snapshot() as txn:
            result = query(txn)
        self.max_mod_index = max(self.max_mod_index, txn.mod_index)
        return result


async def test_mount_of_linked_blob_does_not_wait_for_unrelated_writes(tmp_path: Path) -> None:
    async with standalone_replica(tmp_path) as (replica, views):
        digest = await record_layer(replica)
        recorded = views.applied()
        await record_layer(replica, RepositoryName("other"))
        recorder = ModIndexRecorder(views)
        assert await make_registry(replica, views, recorder).mount_blob(CONTINUATION, APP, digest, None)
        assert recorder.max_mod_index == recorded < views.applied()


async def test_mount_relinks_blob_deleted_on_another_member(tmp_path: Path) -> None:
    """The result must not depend on this member's stale link to the blob."""
    async with standalone_replica(tmp_path) as (replica, views):
        digest = await record_layer(replica)
        await record_layer(replica, RepositoryName("other"))
        lagging = LaggingConsistency(views, lambda: Proposer(replica, "elsewhere").propose(DeleteBlob(APP, digest)))
        assert await make_registry(replica, views, lagging).mount_blob(
            CONTINUATION, APP, digest, RepositoryName("other")
        )
        assert views.read_blocking(lambda txn: txn.blob(APP, digest))
        assert lagging.reads == 1


async def test_manifest_may_reference_blobs_pushed_on_another_member(tmp_path: Path) -> None:
    async with standalone_replica(tmp_path) as (replica, views):
        lagging = LaggingConsistency(views, lambda: record_layer(replica))
        registry = make_registry(replica, views, lagging)
        layer = descriptor_of(LAYER, "x/y")
        content = build_manifest(layer, [layer])
        await registry.push_manifest(APP, replace(manifest_push(content), media_type=IMAGE_MANIFEST))
        await registry.push_manifest(APP, replace(manifest_push(content), media_type=IMAGE_MANIFEST))
        assert lagging.reads == 1


async def test_condition_is_checked_against_latest_tag(tmp_path: Path) -> None:
    async with standalone_replica(tmp_path) as (replica, views):
        other_member = make_registry(replica, views)
        lagging = LaggingConsistency(views, lambda: other_member.push_manifest(APP, manifest_push(b"one")))
        await make_registry(replica, views, lagging).push_manifest(
            APP, manifest_push(b"two", Condition(match=ANYTHING))
        )
        two = (await other_member.resolve(APP, V1)).digest
        lagging = LaggingConsistency(views, lambda: other_member.push_manifest(APP, manifest_push(b"three")))
        with pytest.raises(TagConflict):
            await make_registry(replica, views, lagging).delete_tag(APP, V1, Condition(match=frozenset({two})))


async def test_deletes_see_writes_on_another_member(tmp_path: Path) -> None:
    async with standalone_replica(tmp_path) as (replica, views):
        other_member = make_registry(replica, views)
        lagging = LaggingConsistency(views, lambda: other_member.push_manifest(APP, manifest_push(b"one")))
        await make_registry(replica, views, lagging).delete_manifest(APP, typed_digest(b"one"))
        lagging = LaggingConsistency(views, lambda: record_layer(replica))
        digest = typed_digest(LAYER)
        await make_registry(replica, views, lagging).delete_blob(APP, digest)
        with pytest.raises(BlobUnknown):
            await make_registry(replica, views, lagging).delete_blob(APP, digest)
