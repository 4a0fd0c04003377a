"""A node follows the CPU quota and the memory limit of its container or its systemd unit."""

import os
from pathlib import Path

import pytest

from node.config.capacity import memory_limit_bytes, usable_cpus

UNIT = "system.slice/meridian.service"
VERSION_1 = "4:memory:/docker/abc\n2:cpu,cpuacct:/docker/abc\n0::/\n"


def write_groups(root: Path, memberships: str, files: dict[str, str]) -> None:
    contents = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    for name, text in {"proc/self/cgroup": memberships, **contents}.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


@pytest.mark.parametrize(
    ("memberships", "files", "cpus"),
    [
        ("0::/\n", {"cpu.max": "max 100000\n"}, 64),
        ("0::/\n", {"cpu.max": "150000 100000\n"}, 2),
        ("0::/\n", {"cpu.max": "12800000 100000\n"}, 64),
        (f"0::/{UNIT}\n", {f"{UNIT}/cpu.max": "10000 100000\n"}, 1),
        (f"0::/{UNIT}\n", {f"{UNIT}/cpu.max": "max 100000\n", "system.slice/cpu.max": "300000 100000\n"}, 3),
        (VERSION_1, {"cpu,cpuacct/cpu.cfs_quota_us": "-1\n", "cpu,cpuacct/cpu.cfs_period_us": "100000\n"}, 64),
        (VERSION_1, {"cpu,cpuacct/cpu.cfs_quota_us": "400000\n", "cpu,cpuacct/cpu.cfs_period_us": "100000\n"}, 4),
    ],
)
def test_usable_cpus(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, memberships: str, files: dict[str, str], cpus: int
) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(64)))
    write_groups(tmp_path, memberships, files)
    assert usable_cpus(tmp_path) == cpus


@pytest.mark.parametrize(
    ("memberships", "files", "limit"),
    [
        ("0::/\n", {"memory.max": "max\n"}, None),
        (f"0::/{UNIT}\n", {f"{UNIT}/memory.max": "2048\n", "system.slice/memory.max": "1024\n"}, 1024),
        (VERSION_1, {"memory/memory.limit_in_bytes": "4096\n"}, 4096),
    ],
)
def test_memory_limit(tmp_path: Path, memberships: str, files: dict[str, str], limit: int | None) -> None:
    write_groups(tmp_path, memberships, files)
    assert memory_limit_bytes(tmp_path) == limit


def test_no_control_groups(tmp_path: Path) -> None:
    assert usable_cpus(tmp_path) == len(os.sched_getaffinity(0))
    assert memory_limit_bytes(tmp_path) is None
