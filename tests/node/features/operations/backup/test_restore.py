"""A restore that was refused or interrupted leaves a data directory in which it can be repeated."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner

from node.config.schema import S3Config
from node.features.operations.backup import cli, restore
from node.features.operations.backup.streams import BackupError
from node.runtime.identity import LOG_CREATED_FILE, RESTORE_DIRECTORY, IdentityError, NodeIdentity
from replication.stores import StoreUnavailable
from tests.support.backups import Registry, node_config


def test_node_starts_after_a_restore_from_a_mistyped_path(tmp_path: Path) -> None:
    config_file = tmp_path / "meridian.toml"
    config_file.write_text(f'[node]\ndata_dir = "{tmp_path}/data"\n')
    result = CliRunner().invoke(cli.restore, [str(tmp_path / "mistyped"), f"--config={config_file}"])
    assert (result.exit_code, "is not a backup destination" in result.output) == (1, True)
    assert NodeIdentity.load_or_create(tmp_path / "data")


async def test_refusal_removes_only_the_marker_of_its_own_attempt(registry: Registry) -> None:
    registry.store.path(registry.push("v1")).unlink()
    await registry.create()
    data = registry.root / "new"
    with pytest.raises(BackupError, match="is incomplete"):
        await registry.restore()
    assert list(data.iterdir()) == []

    (data / RESTORE_DIRECTORY).mkdir()
    with pytest.raises(BackupError, match="is incomplete"):
        await registry.restore()
    with pytest.raises(IdentityError, match="has not finished"):
        NodeIdentity.load_or_create(data)


def test_cluster_id_that_a_bucket_may_have_stored_is_used_again(tmp_path: Path) -> None:
    config = msgspec.structs.replace(node_config(tmp_path), s3=S3Config(bucket="blobs"))
    identities = []

    def attempt() -> None:
        with restore.restoring(config):
            identities.append(NodeIdentity.load_or_create(tmp_path / RESTORE_DIRECTORY))
            raise StoreUnavailable("no response")

    for _ in range(2):
        with pytest.raises(StoreUnavailable):
            attempt()
        assert not (tmp_path / RESTORE_DIRECTORY).exists()
    assert identities[0] == identities[1]


async def test_restore_that_was_killed_after_its_last_step_can_be_repeated(registry: Registry) -> None:
    registry.store.path(registry.push("v1")).unlink()
    await registry.create()
    first = await registry.restore(allow_missing=True)
    marker = registry.root / "new" / RESTORE_DIRECTORY
    marker.mkdir()
    assert await registry.restore(allow_missing=True) == first
    assert not marker.exists()

    marker.mkdir()
    (registry.root / "new" / LOG_CREATED_FILE).touch()  # The node has run, so it may have other data by now.
    with pytest.raises(BackupError, match=f"the restore of backup {first.manifest.id} has finished there"):
        await registry.restore(allow_missing=True)
