"""The health check of a store, and the difference between a missing blob and a store that does not work."""

from __future__ import annotations

import asyncio
import errno
import os
import shutil
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, closing
from pathlib import Path
from typing import NoReturn
from unittest.mock import Mock

import pytest

from consensus.model.names import StoreId
from node.config.schema import ClusterConfig, Config, NodeConfig
from node.health.checks import PASSED
from node.runtime.identity import NodeIdentity
from node.storage import factory, filesystem, layout, probe
from node.storage.base import StoreRecord
from node.storage.downloads import FilesystemDownloads
from node.storage.filesystem import FilesystemStore
from node.storage.probe import StoreProbe
from node.storage.uploads import FilesystemUploads
from replication.stores import InvalidStore, StoreUnavailable
from tests.support.content import typed_digest
from tests.support.gateway.node import STORE_ID, in_process_node
from tests.support.virtual_time import block_loop, on_virtual_time
from tests.support.waiting import until

DIGEST = typed_digest(b"content")


@pytest.fixture
def disk(tmp_path: Path) -> Path:
    (tmp_path / "disk").mkdir()
    (tmp_path / "blobs").symlink_to(tmp_path / "disk")
    return tmp_path / "disk"


@pytest.fixture
def blobs(tmp_path: Path, disk: Path) -> Iterator[FilesystemStore]:
    opened = FilesystemStore.at(tmp_path / "blobs", store_id=STORE_ID, min_free_bytes=0, recreate_if_deleted=True)
    with closing(opened):
        yield opened


@pytest.fixture
async def check(blobs: FilesystemStore, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[StoreProbe]:
    monkeypatch.setattr(probe, "READ_SECONDS", 30.0)
    monkeypatch.setattr(probe, "WRITE_WAIT_SECONDS", 30.0)
    store_probe = StoreProbe(blobs, lambda: "")
    yield store_probe
    await store_probe.close()


def unmount(disk: Path, *, leaves_mount_point: bool = False) -> Path:
    """Move the content of the disk away, and return its new path."""
    away = disk.rename(disk.with_name("away"))
    if leaves_mount_point:
        disk.mkdir()
    return away


def contents(disk: Path) -> list[Path]:
    return sorted(disk.glob("*"))


def fail_with(number: int) -> NoReturn:
    raise OSError(number, os.strerror(number))


async def test_probe_file_is_not_content(blobs: FilesystemStore, disk: Path, check: StoreProbe) -> None:
    assert await check() == PASSED
    assert (disk / "PROBE").exists()
    assert await blobs.is_empty()


async def test_refused_store_is_not_written(blobs: FilesystemStore, disk: Path) -> None:
    before = contents(disk)
    assert await StoreProbe(blobs, lambda: "foreign")() == PASSED
    assert contents(disk) == before


@pytest.mark.parametrize(("number", "state"), [(errno.EROFS, "degraded"), (errno.ENOSPC, "ok"), (errno.EDQUOT, "ok")])
async def test_write_error_degrades_the_store_unless_the_disk_is_full(
    check: StoreProbe, monkeypatch: pytest.MonkeyPatch, number: int, state: str
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(layout, "read_uncached", lambda _: fail_with(number))
        outcome = await check()
    assert outcome.state == state
    assert (os.strerror(number) in outcome.cause) == (state == "degraded")
    assert await check() == PASSED


@pytest.mark.parametrize(("function", "state"), [("read_uncached", "failed"), ("write_probe_file", "degraded")])
async def test_hanging_disk_gets_one_operation(
    check: StoreProbe, monkeypatch: pytest.MonkeyPatch, function: str, state: str
) -> None:
    released = threading.Event()
    calls: list[object] = []
    original = getattr(filesystem, function)

    def hang(path: object) -> object:
        calls.append(path)
        released.wait()
        return original(path)

    with monkeypatch.context() as patch:
        patch.setattr(filesystem, function, hang)
        patch.setattr(probe, "READ_SECONDS" if state == "failed" else "WRITE_SECONDS", 0.01)
        patch.setattr(probe, "MARGIN_SECONDS", -0.005)
        try:
            outcomes = [await check()]
            patch.setattr(probe, "WRITE_WAIT_SECONDS", 0.01)
            outcomes += [await check() for _ in range(4)]
            await until(lambda: calls)
            assert len(calls) == 1
        finally:
            released.set()
    assert {outcome.state for outcome in outcomes} == {state}
    assert "no response within 0.01 s" in outcomes[-1].cause

    await check()  # This one may still find the overdue operation.
    assert await check() == PASSED


@on_virtual_time
async def test_late_event_loop_does_not_fail_a_healthy_store() -> None:
    async def starved(_: float) -> None:
        for _ in range(3):
            block_loop(10)
            await asyncio.sleep(0.01)

    check = StoreProbe(Mock(probe_read=starved, probe_write=starved), lambda: "")
    assert [await check() for _ in range(3)] == [PASSED] * 3
    await check.close()


async def check_is_unavailable(blobs: FilesystemStore, check: StoreProbe, cause: str) -> None:
    outcome = await check()
    assert outcome.state == "failed"
    assert outcome.cause.startswith(f"the directory {blobs.directory} cannot be read")
    assert cause in outcome.cause
    with pytest.raises(StoreUnavailable):
        blobs.contains(DIGEST)
    with pytest.raises(StoreUnavailable):
        blobs.accessible_blobs(0)


@pytest.mark.parametrize("leaves_mount_point", [True, False])
async def test_unmounted_disk_is_not_an_empty_store(
    blobs: FilesystemStore, disk: Path, check: StoreProbe, leaves_mount_point: bool
) -> None:
    away = unmount(disk, leaves_mount_point=leaves_mount_point)

    await check_is_unavailable(blobs, check, "check that the disk is mounted")
    for operation in (
        blobs.open(DIGEST),
        blobs.is_empty(),
        blobs.read_record(StoreRecord.OWNER),
        blobs.write_record(StoreRecord.OWNER, b"{}"),
        blobs.erase([DIGEST], lambda: asyncio.sleep(0, [DIGEST]), {}),
    ):
        with pytest.raises(StoreUnavailable):
            await operation
    assert contents(disk) == []

    away.rename(disk)
    assert await check() == PASSED


async def test_store_is_not_recreated_when_the_data_directory_vanishes(tmp_path: Path) -> None:
    directory = tmp_path / "data" / "blobs"
    with closing(FilesystemStore.at(directory, store_id=STORE_ID, min_free_bytes=0, recreate_if_deleted=True)) as blobs:
        shutil.rmtree(directory.parent)
        await check_is_unavailable(blobs, StoreProbe(blobs, lambda: ""), "check that the disk is mounted")
        assert not directory.parent.exists()


async def test_disk_that_fails_every_read_has_lost_nothing(
    blobs: FilesystemStore, check: StoreProbe, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        for owner, name in ((filesystem, "read_uncached"), (Path, "stat"), (os, "listdir")):
            patch.setattr(owner, name, lambda *_, **__: fail_with(errno.EIO))
        await check_is_unavailable(blobs, check, "Input/output error")


async def test_another_disk_is_a_failure(disk: Path, check: StoreProbe) -> None:
    (disk / "STORE").write_text("b" * 32)
    assert "names another store" in (await check()).cause
    assert not (disk / "PROBE").exists()


@pytest.mark.parametrize("fault", ["unmounted", "hang"])
async def test_gateway_of_a_member_starts_without_its_disk(
    tmp_path: Path, disk: Path, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    async with in_process_node(tmp_path) as node:
        await node.push_blob("team/app", b"content")
    (tmp_path / "downloads").mkdir()
    identity = NodeIdentity(cluster_id="1" * 32, node_id="2" * 32, store_id=STORE_ID, upload_secret=b"s" * 32)
    members = ClusterConfig(members=("eu=127.0.0.1:1", "us=127.0.0.1:2"))
    config = Config(node=NodeConfig(data_dir=str(tmp_path)), cluster=members)
    released = threading.Event()
    away = unmount(disk)
    if fault == "hang":
        monkeypatch.setattr(factory, "PREPARE_SECONDS", 0.05)
        monkeypatch.setattr(factory, "_check_blobs_not_missing", lambda *_: released.wait())

    async with AsyncExitStack() as stack:
        blobs = await factory.open_store(config, identity, stack, for_gateway=True)
        stack.callback(released.set)
        FilesystemUploads.open(tmp_path / "uploads", blobs, incarnation="1")
        FilesystemDownloads(tmp_path / "downloads", blobs, incarnation="1")
        assert (await StoreProbe(blobs, lambda: "")()).state == "failed"
        assert contents(disk) == []

        away.rename(disk)
        await blobs.probe_read(30)
        assert blobs.is_prepared
        assert await blobs.stat(DIGEST) == len(b"content")


async def test_gateway_of_a_member_still_refuses_another_store(tmp_path: Path, blobs: FilesystemStore) -> None:
    for name in ("uploads", "downloads"):
        (tmp_path / name).mkdir()
    identity = NodeIdentity(cluster_id="1" * 32, node_id="2" * 32, store_id=StoreId("b" * 32), upload_secret=b"s" * 32)
    config = Config(node=NodeConfig(data_dir=str(tmp_path)), cluster=ClusterConfig(members=("eu=127.0.0.1:1",)))
    async with AsyncExitStack() as stack:
        with pytest.raises(InvalidStore, match="check that the right disk is mounted"):
            await factory.open_store(config, identity, stack, for_gateway=True)
