"""Open uploads of one owner must not keep the disk full."""

from pathlib import Path

import pytest

from consensus.system import disk
from node.config.schema import Config, NodeConfig, StorageConfig
from node.maintenance.upload_purge import free_space_of_largest_owner
from node.storage.filesystem import FilesystemStore
from node.storage.uploads import FilesystemUploads
from replication.stores import owner_of
from tests.support.consensus.commands import STORE


@pytest.mark.parametrize(("free_bytes", "large_bytes", "kept"), [(9999, 50_000, 1), (10_000, 50_000, 2), (9999, 99, 2)])
async def test_only_uploads_that_fill_the_disk_are_removed(
    tmp_path: Path, free_bytes: int, large_bytes: int, kept: int
) -> None:
    config = Config(node=NodeConfig(data_dir=str(tmp_path)), storage=StorageConfig(min_free_bytes=10_000))
    store = FilesystemStore.at(tmp_path / "blobs", store_id=STORE, min_free_bytes=0)
    uploads = FilesystemUploads.open(tmp_path / "uploads", store, incarnation="test")
    for owner, size_bytes in (("aaaaaaaa", 10), ("bbbbbbbb", large_bytes)):
        upload = await uploads.begin(owner=owner)
        await upload.write(bytes(size_bytes))
        await upload.suspend()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(disk, "free_bytes", lambda _: free_bytes)
        await free_space_of_largest_owner(uploads, config)
    owners = sorted(owner_of(path.name) for path in (tmp_path / "uploads").iterdir())
    assert owners == ["aaaaaaaa", "bbbbbbbb"][:kept]
