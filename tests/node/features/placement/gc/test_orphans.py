"""Tests for listing the stored blobs that belong to no repository, in the order in which they were recorded."""

from __future__ import annotations

from pathlib import Path

from consensus.model.names import StoreId
from consensus.state.commands.blobs import DeleteBlob, DropBlobLocations
from consensus.state.read.gc_queries import START, orphaned_blobs
from node.features.placement.gc.queries import unreferenced_links
from tests.support.registries import APP
from tests.support.storage.garbage import store_with_log


async def test_orphans_are_paged_without_linked_or_dropped_blobs(tmp_path: Path) -> None:
    async with store_with_log(tmp_path) as node:
        store = node.store.store_id
        first, _, dropped, second, last = [(await node.push(b"%d" % number))[0] for number in range(5)]
        for digest in (last, second, dropped, first):
            await node.log.propose(DeleteBlob(APP, digest))
        await node.log.propose(DropBlobLocations(store, (dropped,), denied=False))
        with node.views.snapshot() as txn:
            assert orphaned_blobs(txn, store, 0, 4) == ([first, second], 4)
            assert orphaned_blobs(txn, store, 4, 4) == ([last], None)
            assert orphaned_blobs(txn, StoreId("f" * 32), 0, 9) == ([], None)


async def test_unreferenced_links_are_paged(tmp_path: Path) -> None:
    async with store_with_log(tmp_path) as node:
        digests = await node.push(b"one", b"two", b"three")
        with node.views.snapshot() as txn:
            first_page, cursor = unreferenced_links(txn, START, 2)
            assert cursor
            second_page, cursor = unreferenced_links(txn, cursor, 2)
        assert [link.digest for link in first_page + second_page] == digests
        assert cursor is None
