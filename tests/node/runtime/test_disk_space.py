"""The division of the free space, on volumes of several sizes."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from consensus.db.files import MAX_WAL_BYTES
from consensus.system import disk
from node.config.schema import AuditConfig, Config, NodeConfig, StorageConfig
from node.runtime import disk_space
from node.runtime.disk_space import fit_to_volume, while_space_lasts

MIB = 1024**2
GIB = 1024**3


@pytest.mark.parametrize("total_bytes", [16 * MIB, GIB, 8 * GIB, 4096 * GIB])
def test_default_reserve_exceeds_what_the_node_writes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, total_bytes: int
) -> None:
    monkeypatch.setattr(disk, "space", lambda _: disk.DiskSpace(total_bytes, total_bytes))
    config = fit_to_volume(Config(node=NodeConfig(data_dir=str(tmp_path / "not" / "created"))))

    sqlite_wal_bytes = min(MAX_WAL_BYTES, total_bytes // 128)
    own_bytes = config.audit.max_bytes + config.wal.retain_bytes + 2 * config.wal.segment_bytes + sqlite_wal_bytes
    assert own_bytes < config.storage.min_free_bytes <= min(total_bytes // 4, 2 * GIB)
    assert fit_to_volume(config) == config


def test_configured_sizes_are_not_scaled(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disk, "space", lambda _: disk.DiskSpace(GIB, GIB))
    config = fit_to_volume(Config(storage=StorageConfig(min_free_bytes=5), audit=AuditConfig(max_bytes=500 * MIB)))
    assert (config.storage.min_free_bytes, config.audit.max_bytes, config.wal.retain_bytes) == (5, 500 * MIB, 32 * MIB)


async def test_work_on_temporary_files_ends_before_the_disk_is_full(monkeypatch: pytest.MonkeyPatch) -> None:
    config = Config(storage=StorageConfig(min_free_bytes=1000))
    free_bytes = [500]
    monkeypatch.setattr(disk, "free_bytes", lambda _: free_bytes[-1])
    monkeypatch.setattr(disk_space, "WATCH_SECONDS", 0.001)

    async def write() -> None:
        async with while_space_lasts(config):
            free_bytes.append(499)
            await asyncio.Future()

    for _ in range(2):
        with pytest.raises(OSError, match="too little disk space"):
            await write()
    assert free_bytes == [500, 499]  # The second attempt did not begin.
