"""The audit files: their format, their budgets, concurrent writers, and disks that are full or slow."""

from __future__ import annotations

import asyncio
import fcntl
import json
import os
import resource
import stat
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from consensus.system import clock
from node.access import ANONYMOUS
from node.config.schema import AuditConfig, Config, NodeConfig, StorageConfig
from node.telemetry import audit, metrics
from node.telemetry.audit import CATEGORIES, MAX_TEXT, AuditLog, AuditType, audit_files
from tests.support.waiting import until

pytestmark = pytest.mark.e2e

MIB = 1024**2


def config_of(directory: Path, max_bytes: int = MIB, min_free_bytes: int = 0) -> Config:
    node = NodeConfig(name="eu-1", region="eu", data_dir=str(directory), gateways=2)
    return Config(
        node=node, audit=AuditConfig(max_bytes=max_bytes), storage=StorageConfig(min_free_bytes=min_free_bytes)
    )


def write(config: Config, type_: AuditType, principal: str, count: int = 1, /, **fields: str) -> None:
    """Write records in one batch."""

    async def run() -> None:
        with closing(AuditLog(config, "gateway")) as log:
            for _ in range(count):
                log(type_, principal, "10.0.0.1", **fields)

    asyncio.run(run())


def records(directory: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for file in sorted(directory.glob("audit/*/*")) for line in file.read_bytes().splitlines()]


def size_of(directory: Path) -> int:
    return sum(file.stat().st_size for file in directory.glob("audit/*/*"))


def dropped() -> float:
    return float(metrics.AUDIT_DROPPED.collector._value.get())


async def test_record_reaches_a_private_file_without_a_close(tmp_path: Path) -> None:
    with closing(AuditLog(config_of(tmp_path), "gateway")) as log:
        log(AuditType.MANIFEST_PULLED, "user:alice", "10.0.0.1", "team/app", tag="v1", digest="sha256:0")
        await until(lambda: size_of(tmp_path))
    (found,) = records(tmp_path)
    assert found.pop("time").endswith("Z")
    request = {"type": "manifest.pulled", "principal": "user:alice", "address": "10.0.0.1", "repository": "team/app"}
    assert found == {**request, "tag": "v1", "digest": "sha256:0", "region": "eu", "member": "eu-1"}
    (file,) = audit_files(tmp_path / "audit/pulls")
    assert [stat.S_IMODE(each.stat().st_mode) for each in (file, *file.parents[:2])] == [0o600, 0o700, 0o700]


@pytest.mark.parametrize(
    ("text", "stored"),
    [('a\r\n{"type":"x"}\0', 'a\r\n{"type":"x"}\0'), ("a\ud800", "a?"), ("\0" * MIB, "\0" * MAX_TEXT)],
    ids=["crlf", "surrogate", "long"],
)
def test_hostile_text_stays_in_one_bounded_line(tmp_path: Path, text: str, stored: str) -> None:
    fields = dict.fromkeys(("repository", "tag", "digest", "detail"), text)
    write(config_of(tmp_path), AuditType.LOGIN_FAILED, text, **fields)
    (found,) = records(tmp_path)
    assert {found[name] for name in ("principal", *fields)} == {stored}


def test_floods_stay_within_the_limit_and_displace_only_their_own_category(tmp_path: Path) -> None:
    config = config_of(tmp_path)
    for type_ in (AuditType.LOGIN_SUCCEEDED, AuditType.REQUEST_DENIED):
        write(config, type_, "user:alice")
    floods = [(AuditType.BLOB_PULLED, "robot:ci"), (AuditType.LOGIN_FAILED, "user:guess")]
    for type_, principal in [*floods, (AuditType.MANIFEST_PULLED, ANONYMOUS), (AuditType.REQUEST_DENIED, ANONYMOUS)]:
        for number in range(100):
            write(config, type_, principal, 20, detail=f"{number:0200}")
    assert sum(CATEGORIES.values()) == pytest.approx(1)
    assert 0.55 * MIB < size_of(tmp_path) < 0.67 * MIB  # The flooded categories have 65% of the space.
    assert [each["principal"] for each in records(tmp_path)].count("user:alice") == 2
    numbers = Counter(int(each["detail"]) for each in records(tmp_path) if "detail" in each)
    assert (numbers[0], numbers[99]) == (0, 80)


@pytest.mark.parametrize("type_", [AuditType.REQUEST_DENIED, AuditType.BLOB_PUSHED, AuditType.BLOB_MOUNTED])
def test_denials_and_pushes_do_not_displace_logins(tmp_path: Path, type_: AuditType) -> None:
    write(config_of(tmp_path), AuditType.LOGIN_SUCCEEDED, "user:alice")
    for _ in range(5):
        write(config_of(tmp_path), type_, "user:mallory", 300, detail="x" * 200)
    assert records(tmp_path)[0]["principal"] == "user:alice"


@pytest.mark.parametrize("type_", [AuditType.REQUEST_DENIED, AuditType.LOGIN_SUCCEEDED, AuditType.API_CALLED])
async def test_flood_of_one_principal_is_counted_instead_of_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, type_: AuditType
) -> None:
    monkeypatch.setattr(audit, "WINDOW_SECONDS", 0.01)
    with closing(AuditLog(config_of(tmp_path, 100 * MIB), "gateway")) as log:
        for number in range(1500):
            log(type_, "user:mallory", f"2001:db8::{number}")
        log(type_, "user:alice", "10.0.0.1")
        await until(lambda: any(b"omitted" in file.read_bytes() for file in tmp_path.glob("audit/*/*")))
        for _ in range(1002):  # The next window ends when the log is closed.
            log(type_, "user:mallory", "10.0.0.2")
    assert Counter((each["principal"], each.get("detail")) for each in records(tmp_path)) == {
        ("user:mallory", None): 2000,
        ("user:alice", None): 1,
        ("user:mallory", "omitted records: 500"): 1,
        ("user:mallory", "omitted records: 2"): 1,
    }


def test_files_stop_growing_when_the_disk_is_nearly_full(tmp_path: Path) -> None:
    for _ in range(50):
        write(config_of(tmp_path, min_free_bytes=2**62), AuditType.BLOB_PULLED, "robot:ci", 50)
    assert 0 < size_of(tmp_path) < 60_000


def test_concurrent_writers_lose_and_mix_no_lines_across_rotations(tmp_path: Path) -> None:
    def run(name: str) -> None:
        for _ in range(30):
            write(config_of(tmp_path, 4 * MIB), AuditType.BLOB_PULLED, name, 50)

    with ThreadPoolExecutor(4) as writers:
        list(writers.map(run, "abcd"))
    assert Counter(each["principal"] for each in records(tmp_path)) == dict.fromkeys("abcd", 1500)
    assert len(audit_files(tmp_path / "audit/pulls")) > 10


@pytest.mark.parametrize(("boottime", "later_ms"), [(0.0, 0), (1e9, audit.MAX_FILE_AGE_MS + 1000)], ids=["boot", "day"])
def test_old_file_is_not_continued(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, boottime: float, later_ms: int
) -> None:
    for _ in range(2):
        write(config_of(tmp_path), AuditType.BLOB_PULLED, "a")
    now_ms = clock.wall_ms()
    monkeypatch.setattr(clock, "boottime", lambda: boottime)
    monkeypatch.setattr(clock, "wall_ms", lambda: now_ms + later_ms)
    write(config_of(tmp_path), AuditType.BLOB_PULLED, "a")
    assert [len(file.read_bytes().splitlines()) for file in audit_files(tmp_path / "audit/pulls")] == [2, 1]


def test_full_disk_drops_and_counts_records_and_damages_no_later_one(tmp_path: Path) -> None:
    config, before, limits = config_of(tmp_path), dropped(), resource.getrlimit(resource.RLIMIT_FSIZE)
    write(config, AuditType.BLOB_PULLED, "first")
    line_bytes = size_of(tmp_path)
    resource.setrlimit(resource.RLIMIT_FSIZE, (2 * line_bytes + 20, limits[1]))
    try:
        write(config, AuditType.BLOB_PULLED, "short", 3)
        write(config, AuditType.BLOB_PULLED, "fails", 4)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    write(config, AuditType.BLOB_PULLED, "later")
    first, short, torn, later = audit_files(tmp_path / "audit/pulls")[0].read_bytes().splitlines()
    assert [json.loads(line)["principal"] for line in (first, short, later)] == ["first", "short", "later"]
    assert (len(torn), dropped() - before) == (20, 6)


def test_stalled_writer_blocks_no_caller_and_queues_a_bounded_number(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(audit, "MAX_QUEUED_RECORDS", 3)
    (tmp_path / "audit/pulls").mkdir(parents=True)
    lock, before = os.open(tmp_path / "audit/pulls", os.O_RDONLY), dropped()
    fcntl.flock(lock, fcntl.LOCK_EX)
    with closing(AuditLog(config_of(tmp_path), "gateway")) as log:
        for _ in range(5):
            log(AuditType.BLOB_PULLED, "a", "")
        os.close(lock)
    log(AuditType.BLOB_PULLED, "after the close", "")
    assert (len(records(tmp_path)), dropped() - before) == (3, 3)


@pytest.mark.parametrize("type_", [AuditType.MANIFEST_PULLED, AuditType.BLOB_PUSHED, AuditType.REQUEST_DENIED])
def test_robots_of_one_project_cannot_rotate_away_the_records_of_another(tmp_path: Path, type_: AuditType) -> None:
    with closing(AuditLog(config_of(tmp_path), "gateway")) as log:

        async def flood() -> None:
            log(type_, "robot:quiet/ci", "10.0.0.1")
            for number in range(3000):
                log(type_, f"robot:flood/ci{number}", "10.0.0.2")
                if number % 20 == 0:
                    log._submit()

        asyncio.run(flood())
    principals = {record["principal"] for record in records(tmp_path)}
    assert {"robot:quiet/ci", "robot:flood/ci2999"} <= principals
    assert "robot:flood/ci100" not in principals
