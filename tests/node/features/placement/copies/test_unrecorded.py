"""The correction of the count of single copies must not hide a blob that is at risk."""

from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from consensus.model.names import Digest, RepositoryName, StoreId
from consensus.state.commands.blobs import BlobDescriptor, RecordBlobs
from node.features.placement.copies import unrecorded
from node.features.placement.copies.counts import BlobCounts, GroupCount
from node.features.placement.copies.queries import BlobGroup
from node.features.placement.copies.unrecorded import without_copied_blobs
from replication.placement.planner import ClusterMember, Layout
from tests.support.management import document, managed_node


async def test_blob_that_lost_its_copy_since_the_count_stays_in_it() -> None:
    layout = Layout((ClusterMember("eu-1", "eu", "a"), ClusterMember("us-1", "us", "b")))
    counts = BlobCounts(pages={0: [GroupCount(frozenset({"a"}), 1, 10, 0)]})
    read = AsyncMock(return_value=[BlobGroup(frozenset(), 1, 10, 0, "1")])

    corrected = await without_copied_blobs(Mock(), read, layout, counts)
    assert list(corrected.groups()) == [GroupCount(frozenset(), 1, 10, 0)]


async def test_copy_in_a_denied_region_is_not_a_second_copy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    eu = StoreId("a" * 32)
    ap = StoreId("b" * 32)
    # Each blob is known by its size. Every store advertises every blob.
    placements = [
        (1, "pay/app", [eu, ap]),
        (2, "pay/app", [eu]),
        (4, "pay/app", [ap]),
        (8, "pay/app", [eu, ap]),
        (8, "web/app", [eu]),
        (16, "web/app", [eu]),
    ]
    monkeypatch.setattr(unrecorded, "advertised_by", lambda _config, _stores, digests: set(digests))
    async with managed_node(tmp_path) as api:
        for size, name, stores in placements:
            blob = BlobDescriptor(Digest.parse(f"sha256:{size:064}"), size)
            for store in stores:
                await api.services.proposer.propose(RecordBlobs(RepositoryName(name), store, (blob,)))
        await api.apply(document("ResidencyRule", "pay", {"repositories": ["pay/**"], "denied_regions": ["ap"]}))

        read = api.services.this_member.read_local
        policy = await read(lambda txn: txn.policy().policy)
        layout = Layout((ClusterMember("eu-1", "eu", eu), ClusterMember("ap-1", "ap", ap)), policy=policy)
        counts = await without_copied_blobs(Mock(), read, layout, await BlobCounts().updated(read))
    assert sum(group.size_bytes for group in counts.groups() if len(group.stores) == 1) == 1 + 2 + 4
