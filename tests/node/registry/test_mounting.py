"""Tests that a client may skip an upload only if the blob's data exists and garbage collection will keep it."""

from __future__ import annotations

from pathlib import Path

import pytest

from consensus.model.names import Digest, RepositoryName
from consensus.proposer import Proposer
from consensus.state.commands.blobs import MarkBlobs
from consensus.state.read.gc_queries import is_marked
from node.errors import UploadUnknown
from node.registry.purposes import CONTINUATION
from node.registry.service import Registry
from replication.stores import StoreFailed, StoreUnavailable
from tests.support.content import single_chunk, typed_digest
from tests.support.registries import APP, STORE_ID, make_registry, standalone_replica
from tests.support.storage.memory_store import MemoryStore


async def test_mount_unmarks_blob_marked_for_collection(tmp_path: Path) -> None:
    digest = typed_digest(b"content")
    async with standalone_replica(tmp_path) as (replica, views):
        registry = make_registry(replica, views)
        await registry.uploads.push(CONTINUATION, APP, single_chunk(b"content"), digest)
        await Proposer(replica, "collector").propose(MarkBlobs(APP, (digest,), views.applied()))
        assert await registry.mount_blob(CONTINUATION, APP, digest, None)
        assert not views.read_blocking(lambda txn: is_marked(txn, APP, digest))


class UnavailableStore(MemoryStore):
    """A store that behaves like an unreachable bucket."""

    async def stat(self, digest: Digest) -> int:
        raise StoreUnavailable("no response")


class UnreadableStore(MemoryStore):
    """A store that behaves like a disk on which `stat` fails."""

    async def stat(self, digest: Digest) -> int:
        raise StoreFailed("input/output error")


async def test_mount_fails_if_blob_data_is_lost_or_unreadable(tmp_path: Path) -> None:
    digest, other = typed_digest(b"content"), RepositoryName("other")
    async with standalone_replica(tmp_path) as (replica, views):
        await make_registry(replica, views).uploads.push(CONTINUATION, APP, single_chunk(b"content"), digest)
        without_data = make_registry(replica, views)  # This store has the same ID, but has lost the data.
        for repository in (other, APP):
            assert not await without_data.mount_blob(CONTINUATION, repository, digest, APP)
        assert await make_registry(replica, views, blobs=UnavailableStore(STORE_ID)).mount_blob(
            CONTINUATION, other, digest, APP
        )
        assert not await make_registry(replica, views, blobs=UnreadableStore(STORE_ID)).mount_blob(
            CONTINUATION, other, digest, APP
        )
        await without_data.uploads.push(CONTINUATION, other, single_chunk(b"content"), digest)
        assert await without_data.mount_blob(CONTINUATION, APP, digest, other)


async def test_repeated_upload_commit_unmarks_blob_and_requires_its_data(tmp_path: Path) -> None:
    digest = typed_digest(b"content")

    async def finish(registry: Registry, token: str) -> None:
        await registry.uploads.finish(CONTINUATION, APP, token, single_chunk(b"content"), span=None, digest=digest)

    async with standalone_replica(tmp_path) as (replica, views):
        registry = make_registry(replica, views)
        token = (await registry.uploads.begin(CONTINUATION, APP, "sha256")).signed_id
        await finish(registry, token)
        await Proposer(replica, "collector").propose(MarkBlobs(APP, (digest,), views.applied()))
        await finish(registry, token)
        assert not views.read_blocking(lambda txn: is_marked(txn, APP, digest))
        with pytest.raises(UploadUnknown):
            await finish(make_registry(replica, views), token)  # This store has the same ID, but has lost the data.
