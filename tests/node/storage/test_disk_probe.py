"""The disk check. tests/e2e/health/test_full_disks.py runs it on real volumes."""

from __future__ import annotations

import errno
import os
import threading
from pathlib import Path

import pytest

from consensus.system import disk
from consensus.system.disk import DiskSpace
from node.config.schema import Config, NodeConfig, StorageConfig
from node.health.checks import PASSED
from node.storage import disk_probe
from node.storage.disk_probe import DiskProbe, judge_space


def config_of(directory: Path) -> Config:
    return Config(node=NodeConfig(data_dir=str(directory)), storage=StorageConfig(min_free_bytes=100))


@pytest.mark.parametrize(
    ("space", "state", "cause"),
    [
        (DiskSpace(1000, 150), "ok", ""),
        (DiskSpace(1000, 149), "warning", "/data has 149 B free of 1000 B, and uploads are refused below 100 B"),
        (DiskSpace(1000, 99), "degraded", "so uploads are refused"),
        (DiskSpace(1000, 0), "degraded", "so uploads and new manifests are refused"),
        (DiskSpace(1000, 900, total_inodes=10_000, free_inodes=255), "degraded", "255 inodes free"),
        (DiskSpace(1000, 900, is_read_only=True), "degraded", "read-only"),
    ],
)
def test_state_and_cause_follow_from_the_space(space: DiskSpace, state: str, cause: str) -> None:
    outcome = judge_space(config_of(Path("/data")), space)
    assert outcome.state == state
    assert cause in outcome.cause


async def test_exceeded_quota_is_found_by_writing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def exceed_quota(*_: int) -> None:
        raise OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))

    probe = DiskProbe(config_of(tmp_path))
    assert await probe() == PASSED
    monkeypatch.setattr(os, "posix_fallocate", exceed_quota)
    outcome = await probe()
    assert (outcome.state, "quota" in outcome.cause, "enlarge" in outcome.cure) == ("degraded", True, True)
    assert not os.listdir(tmp_path)


async def test_slow_disk_is_a_fault_only_after_a_while(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    responds = threading.Event()
    monkeypatch.setattr(disk, "try_allocate", lambda *_: responds.wait(30))
    monkeypatch.setattr(disk_probe, "PROBE_TIMEOUT_SECONDS", 0.001)
    probe = DiskProbe(config_of(tmp_path))
    assert await probe() == PASSED

    monkeypatch.setattr(disk_probe, "HUNG_SECONDS", 0.0)
    assert "has not responded" in (await probe()).cause

    monkeypatch.setattr(disk_probe, "PROBE_TIMEOUT_SECONDS", 30.0)
    responds.set()
    assert await probe() == PASSED
