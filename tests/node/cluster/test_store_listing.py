"""The listing follows the changes to the store and to the state, and does no work without them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from random import Random
from unittest.mock import Mock

import pytest

from consensus.system import clock
from node.cluster import store_listing
from node.cluster.store_listing import LossCheck, StoreListing
from node.metadata.consistency import StandaloneConsistency
from node.storage import filesystem
from node.storage.filesystem import SHARDS, FilesystemStore
from tests.support.consensus.state_node import STORES, StateNode, record
from tests.support.content import typed_digest
from tests.support.storage.file_stores import add_blob
from tests.support.storage.histories import CONTENTS, random_history
from tests.support.waiting import until

pytestmark = pytest.mark.e2e


@pytest.fixture
def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[FilesystemStore]:
    monkeypatch.setattr(filesystem, "_TIME_RESOLUTION_SECONDS", 0.03)
    monkeypatch.setattr(store_listing, "PAUSE_SECONDS_PER_BLOB", 0.0)
    with closing(FilesystemStore.at(tmp_path / "blobs", store_id=STORES[0], min_free_bytes=0)) as opened:
        yield opened


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "max_changed_blobs"), [(0, 10_000), (1, 10_000), (2, 1)])
async def test_random_histories(
    tmp_path: Path, store: FilesystemStore, monkeypatch: pytest.MonkeyPatch, seed: int, max_changed_blobs: int
) -> None:
    monkeypatch.setattr(store_listing, "MAX_CHANGED_BLOBS", max_changed_blobs)
    random = Random(seed)
    listing = StoreListing(store)
    digests = [typed_digest(content) for content in CONTENTS]
    with closing(StateNode(tmp_path / "state")) as node:
        for _ in random_history(node, random, tmp_path):
            if random.random() < 0.2:
                add_blob(store, random.choice(CONTENTS))
                store.path(random.choice(digests)).unlink(missing_ok=True)
            shards = await listing.shards(StandaloneConsistency(node.views).read)

            stored = set(filter(store.contains, digests))
            with node.views.snapshot() as txn:
                known = set(filter(txn.blob_metadata, digests))
                linked = {digest for digest in digests if txn.repositories_with(digest, 1)}
                recorded = txn.blobs_in_store(store.store_id, digests)
            assert {digest for shard in shards for digest in shard.cached} == (stored & known) - recorded
            assert {digest for shard in shards for digest in shard.unknown} == stored - known
            assert {digest for shard in shards for digest in shard.unlinked} == (stored & known) - linked
            assert {digest for shard in shards for digest in shard.missing} == (recorded & linked) - stored


async def test_lost_file_is_found_by_listing_only_its_directory(
    tmp_path: Path, store: FilesystemStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    def is_settled() -> bool:
        return all(map(store.shard_version, range(SHARDS)))

    listing = StoreListing(store)
    digest = add_blob(store, b"blob-0")
    with closing(StateNode(tmp_path / "state")) as node:
        read = StandaloneConsistency(node.views).read
        node.apply(record(count=1))
        await until(is_settled)
        shards = await listing.shards(read)
        list_shard = Mock(wraps=store.list_shard)
        monkeypatch.setattr(store, "list_shard", list_shard)
        assert await listing.shards(read) == shards

        store.path(digest).unlink()
        await until(is_settled)
        assert [lost for shard in await listing.shards(read) for lost in shard.missing] == [digest]
        assert list_shard.call_count == 1

        later = clock.monotonic() + store_listing.FULL_SCAN_SECONDS
        monkeypatch.setattr(clock, "monotonic", lambda: later)
        await listing.shards(read)
        assert list_shard.call_count == 1 + SHARDS


async def test_large_store_is_listed_rarely_unless_it_has_been_emptied(
    tmp_path: Path, store: FilesystemStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store_listing, "PAUSE_SECONDS_PER_BLOB", 3600.0)
    listing = StoreListing(store)
    listing.on_renewed = Mock()
    digest = add_blob(store, b"blob-0")
    with closing(StateNode(tmp_path / "state")) as node:
        read = StandaloneConsistency(node.views).read
        node.apply(record(count=1))
        shards = await listing.shards(read)
        add_blob(store, b"new")
        assert await listing.shards(read) == shards

        store.path(digest).unlink()
        assert [lost for shard in await listing.shards(read) for lost in shard.missing] == [digest]
        listing.on_renewed.assert_called_once()


@pytest.mark.parametrize("lost", [b"blob-0", b"blob-1", b"blob-2"], ids=["listed", "previous newest", "newest"])
async def test_loss_of_a_checked_blob_is_reported_once(
    tmp_path: Path, store: FilesystemStore, monkeypatch: pytest.MonkeyPatch, lost: bytes
) -> None:
    listed, _, _ = [add_blob(store, b"blob-%d" % number) for number in range(3)]
    monkeypatch.setattr(store, "random_listed_blob", lambda: listed)
    check = LossCheck(store)
    with closing(StateNode(tmp_path / "state")) as node:
        read = StandaloneConsistency(node.views).read
        node.apply(record(count=1))
        node.apply(record(count=2))
        assert not await check.has_lost_blob(read)

        node.apply(record(count=3))
        store.path(typed_digest(lost)).unlink()
        assert await check.has_lost_blob(read)
        assert not await check.has_lost_blob(read)
