"""The correction of the count of single copies must not hide a blob that is at risk."""

from unittest.mock import AsyncMock, Mock

from node.features.placement.copies.counts import BlobCounts, GroupCount
from node.features.placement.copies.plan import Holder, Layout
from node.features.placement.copies.queries import BlobGroup
from node.features.placement.copies.unrecorded import without_copied_blobs


async def test_blob_that_lost_its_copy_since_the_count_stays_in_it() -> None:
    layout = Layout((Holder("eu-1", "eu", "a"), Holder("us-1", "us", "b")))
    counts = BlobCounts(pages={0: [GroupCount(frozenset({"a"}), 1, 10, 0)]})
    read = AsyncMock(return_value=[BlobGroup(frozenset(), 1, 10, 0, "1")])

    corrected = await without_copied_blobs(Mock(), read, layout, counts)
    assert list(corrected.groups()) == [GroupCount(frozenset(), 1, 10, 0)]
