"""The choice of the backups that a schedule removes."""

import pytest

from node.features.operations.backup.archive import BackupManifest
from node.features.operations.backup.prune import _superseded


@pytest.mark.parametrize(
    ("regions_and_denied_blobs", "removed"),
    [
        pytest.param([("eu", 0), ("eu", 0), ("us", 3), ("us", 3)], [0, 2], id="leader in a denied region"),
        pytest.param([("eu", 0), ("us", 3), ("eu", 0)], [0, 1], id="leader has returned"),
        pytest.param([("eu", 0), ("eu", 3), ("eu", 3)], [1], id="new rule"),
    ],
)
@pytest.mark.parametrize("destination_region", ["", "eu"])
def test_failed_backups_do_not_remove_the_last_backup_of_restricted_images(
    regions_and_denied_blobs: list[tuple[str, int]], removed: list[int], destination_region: str
) -> None:
    backups = [
        BackupManifest(
            id=str(index),
            cluster_id="cluster",
            schedule="daily",
            region=destination_region or region,
            source_region=region,
            index=index,
            state_digest="0" * 64,
            state_bytes=1,
            blobs=1,
            size_bytes=1,
            denied_blobs=denied_blobs,
        )
        for index, (region, denied_blobs) in enumerate(regions_and_denied_blobs)
    ]
    assert [backup.index for backup in _superseded(backups, "cluster", "daily", keep=1)] == removed
