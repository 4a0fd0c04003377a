"""The scheduler, and the times at which its jobs are due."""

import asyncio
import math
from unittest.mock import AsyncMock

import pytest

from node.features.lifecycle.retention import schedule as retention
from node.features.operations.backup import schedule as backups
from node.features.operations.backup.streams import BackupError
from node.features.security.advisories import sources
from node.management.scheduler import ScheduledJob
from node.outbound import OutboundError
from tests.support.gateway.controllers import controller_context
from tests.support.management import document, managed_node
from tests.support.stepped_jobs import stepped_job

HOUR_MS = 3_600_000


@pytest.fixture
async def api(data_dir):
    async with managed_node(data_dir) as node:
        yield node


async def test_step_follows_its_due_time_and_the_end_of_its_work(api):
    calls = []

    async def fail():
        raise LookupError

    class Job(ScheduledJob):
        topics = ()

        async def step(self):
            calls.append("step")
            if len(calls) == 1:
                return 0
            self.start(asyncio.sleep(0) if len(calls) == 2 else fail())
            return math.inf

        def close(self):
            calls.append("close")

    with pytest.raises(LookupError):
        await Job.run(controller_context(api, "job"))
    assert calls == ["step", "step", "step", "close"]


async def test_failed_backup_is_retried_after_a_pause(api, monkeypatch):
    attempt = AsyncMock(side_effect=BackupError("the disk is full"))
    monkeypatch.setattr(backups, "_open_destination", attempt)
    await api.apply(document("BackupSchedule", "daily", {"destination": "/backups", "passphrase": "a"}))
    async with stepped_job(api, backups.BackupJob, "backup", monkeypatch) as job:
        start_ms = job.now_ms
        retry_ms = start_ms + 1000 * backups.RETRY_SECONDS
        assert [await job.step_at(time_ms) for time_ms in (start_ms, retry_ms - 1)] == [start_ms, retry_ms]
        assert attempt.call_count == 1
        await job.step_at(retry_ms)
        assert attempt.call_count == 2


async def test_source_backs_off_and_then_keeps_its_interval(api, monkeypatch):
    sync = AsyncMock(side_effect=[OutboundError("down"), OutboundError("down"), {}])
    monkeypatch.setattr(sources.SourceSync, "run", sync)
    await api.apply(document("AdvisorySource", "osv", {"url": "https://osv.invalid/all.zip"}))
    async with stepped_job(api, sources.SourcesJob, "advisory-sources", monkeypatch) as job:
        pauses_ms = []
        due_ms = job.now_ms
        for _ in range(3):
            due_ms = await job.step_at(due_ms)
            pauses_ms.append(due_ms - job.now_ms)
    assert pauses_ms == [30_000, 60_000, 6 * HOUR_MS]


async def test_policy_runs_one_interval_after_its_change(api, monkeypatch):
    run = AsyncMock(return_value=set())
    monkeypatch.setattr(retention, "_run", run)
    await api.apply(document("RetentionPolicy", "old", {"repositories": ["a/**"], "keep_last": 1, "interval": "1h"}))
    async with stepped_job(api, retention.RetentionJob, "retention", monkeypatch) as job:
        due_ms = await job.step_at(job.now_ms)
        assert (round((due_ms - job.now_ms) / HOUR_MS), run.call_count) == (1, 0)
        await job.step_at(due_ms)
    assert run.call_count == 1
