"""Tests for the purge of idle uploads, and for restarting failed background tasks."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from consensus.model.names import StoreId
from node.config.schema import Config, LimitsConfig, NodeConfig
from node.features.operations.backup.scratch import scratch_directory
from node.maintenance import upload_purge
from node.maintenance.process import empty_scratch
from node.maintenance.upload_purge import run_upload_purge
from node.metadata import jobs
from node.telemetry import metrics
from tests.support.storage.memory_store import MemoryStore, MemoryUploads
from tests.support.waiting import until

SHORT_IDLE_LIMITS = LimitsConfig(upload_idle_seconds=0.2)


@asynccontextmanager
async def running_purge(data: Path, limits: LimitsConfig = SHORT_IDLE_LIMITS) -> AsyncIterator[MemoryUploads]:
    config = Config(node=NodeConfig(data_dir=str(data)), limits=limits)
    uploads = MemoryUploads(MemoryStore(StoreId("0" * 32)))
    purge_task = asyncio.create_task(run_upload_purge(uploads, config))
    try:
        yield uploads
    finally:
        purge_task.cancel()
        await asyncio.wait([purge_task])


async def until_purged(uploads: MemoryUploads, owner: str | None = None) -> None:
    """Wait until no upload is left, or none of `owner` if that is given."""

    async def is_purged() -> bool:
        counts = await uploads.count()
        return owner not in counts if owner else not counts.total()

    await until(is_purged)


async def test_idle_uploads_are_purged_and_gauges_updated(tmp_path: Path) -> None:
    async with running_purge(tmp_path) as uploads:
        await (await uploads.begin()).suspend()
        await until_purged(uploads)
        [sample] = next(iter(metrics.DISK_FREE_BYTES.collector.collect())).samples
        assert sample.value > 0


async def test_idle_uploads_are_purged_sooner_at_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(upload_purge, "MAX_PURGE_INTERVAL_SECONDS", 0.05)
    monkeypatch.setattr(upload_purge, "IDLE_SECONDS_AT_LIMIT", 0.2)
    async with running_purge(tmp_path, LimitsConfig(uploads=3)) as uploads:
        for _ in range(3):
            await (await uploads.begin()).suspend()
        await until_purged(uploads)
    async with running_purge(tmp_path, LimitsConfig(uploads_per_client=2)) as uploads:
        for owner in ("0b" * 4, "0a" * 4, "0a" * 4):
            await (await uploads.begin(owner=owner)).suspend()
        await until_purged(uploads, "0a" * 4)
        assert (await uploads.count()).total() == 1


async def test_disk_errors_are_logged_and_retried(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with running_purge(tmp_path / "missing"):
        await until(lambda: caplog.text.count("maintenance_failed") >= 2)


async def test_background_task_is_restarted_until_it_returns(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(jobs, "MIN_RESTART_SECONDS", 0.0)
    errors = [KeyError("Initiated"), ValueError("no date")]

    async def work() -> None:
        if errors:
            raise errors.pop()

    await jobs.run_with_restarts("test", work)
    assert caplog.text.count("controller_failed") == 2


def test_start_empties_the_scratch_directory_except_for_a_running_backup(tmp_path: Path) -> None:
    (tmp_path / "abandoned").mkdir()
    (tmp_path / "file").touch()
    with scratch_directory(tmp_path) as running:
        empty_scratch(tmp_path)
        assert list(tmp_path.iterdir()) == [running]
