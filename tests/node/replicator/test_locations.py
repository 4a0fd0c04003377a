"""Tests that a blob's locations are looked up when it is fetched, since they may have changed after planning."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

from consensus.model.names import Digest, StoreId
from node.metadata.background_reads import ReaderPool
from node.replicator.locations import BlobLocations
from replication.peers.inventory import CacheIndex
from tests.support.consensus.state_node import STORES, StateNode, record
from tests.support.consensus.strategies import BLOBS

LOCAL, *OTHERS = STORES
ADVERTISER = StoreId("d" * 32)


class AdvertisingIndex(CacheIndex):
    """An index in which one store advertises every blob."""

    def locations(self, digest: Digest) -> Sequence[StoreId]:
        return (ADVERTISER,)


def test_locations_combine_recorded_and_advertised_stores(tmp_path: Path) -> None:
    index = BlobLocations(LOCAL, ReaderPool(tmp_path / "state"))
    index.advertised = AdvertisingIndex()
    assert index.locations(BLOBS[0].digest) == [ADVERTISER]  # The state database does not exist yet.
    with closing(StateNode(tmp_path / "state")) as node:
        for store, count in ((LOCAL, 0), *zip(OTHERS, (1, 2), strict=True)):
            node.apply(record(store))
            assert index.locations(BLOBS[0].digest) == [*OTHERS[:count], ADVERTISER]
