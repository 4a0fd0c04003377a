"""Tests that a sweep visits every blob, and continues past the blobs that the store cannot delete."""

from __future__ import annotations

import pytest

from consensus.model.names import Digest, StoreId
from node.features.placement.gc import sweep as sweep_module
from node.features.placement.gc.sweep import MAX_FAILED_BLOBS, sweep
from replication.stores import StoreFailed
from tests.support.storage.memory_store import MemoryStore, MemoryUploads
from tests.support.storage.suite import Stores, push


@pytest.mark.parametrize("stuck", [0, 1, MAX_FAILED_BLOBS, MAX_FAILED_BLOBS + 1])
async def test_sweep_skips_undeletable_blobs_up_to_limit(monkeypatch: pytest.MonkeyPatch, stuck: int) -> None:
    monkeypatch.setattr(sweep_module, "BATCH_SIZE", 16)
    store = MemoryStore(StoreId("a" * 32))
    uploads = MemoryUploads(store)
    digests = [await push(Stores(store, uploads, uploads), b"%d" % number) for number in range(50)]

    async def remove(batch: list[Digest]) -> int:
        assert len(batch) <= 16
        if not {*batch}.isdisjoint(digests[:stuck]):
            raise StoreFailed("cannot delete the blob")
        for digest in batch:
            await store.delete(digest)
        return len(batch)

    if stuck > MAX_FAILED_BLOBS:  # So many failures mean that the store itself has failed.
        with pytest.raises(StoreFailed):
            await sweep(store.digests(), remove)
    else:
        assert await sweep(store.digests(), remove) == len(digests) - stuck
        assert {digest async for digest in store.digests()} == {*digests[:stuck]}
