"""The runs of backup schedules."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import AsyncMock

import msgspec
import pytest

from consensus.errors import LogFull, LogUnavailable
from consensus.state.commands.resources import ResourceWrite, WriteResources
from node.features.operations.backup import schedule
from node.features.operations.backup.streams import BackupError
from node.features.operations.members.diagnosis import check_states
from node.management.controllers import ControllerContext
from tests.support.gateway.controllers import controller_context, in_background
from tests.support.management import ManagedNode, document, managed_node, problems
from tests.support.waiting import until


async def test_schedule_stays_due_if_the_leader_changes_during_its_run(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with managed_node(data_dir) as api:
        await api.apply(document("BackupSchedule", "daily", {"destination": "/backups", "passphrase": "a"}))
        monkeypatch.setattr(schedule, "_open_destination", AsyncMock(side_effect=LogUnavailable("no leader")))
        with pytest.raises(LogUnavailable):
            await schedule.BackupJob.run(controller_context(api, "backup"))

        (status,) = (await api.get("/backup-schedules"))["schedules"]
        assert not status.get("next_run_ms")


async def store(api: ManagedNode, kind: str, **spec: object) -> None:
    """Store a resource as 1.0.0rc2 could."""
    await api.services.proposer.propose(WriteResources((ResourceWrite(kind, "daily", msgspec.json.encode(spec)),)))


async def doctor(api: ManagedNode) -> list[str]:
    states = (await api.get("/backup-schedules"))["schedules"]
    return [f"{finding.severity}: {finding.problem}" for finding in check_states("BackupSchedule", states)]


async def test_schedule_needs_a_passphrase_unless_it_is_without_secrets(data_dir: Path) -> None:
    destination = str(data_dir / "backups")

    def daily(**fields: object) -> dict[str, object]:
        return document("BackupSchedule", "daily", {"destination": destination, **fields})

    async with managed_node(data_dir, storage={"backup_destinations": [destination]}) as api:
        for fields in ({}, {"passphrase": ""}, {"without_secrets": False}):
            (message,) = problems(await api.try_apply(daily(**fields))).values()
            assert "write `without_secrets: true`" in message
        await api.apply(daily(passphrase="secret"), dry_run=True)

        await store(api, "BackupSchedule", destination=destination)
        await api.apply(daily(), document("BackupSchedule", "other", {"destination": "/b", "passphrase": "secret"}))
        (finding,) = await doctor(api)
        assert finding.startswith("warning: BackupSchedule daily: it has no passphrase")
        assert "leave out passwords, access keys and the secrets of resources" in finding

        await api.apply(daily(without_secrets=True))
        assert await doctor(api) == []


async def test_doctor_reports_a_stored_placeholder_and_a_success_that_lacked_images(data_dir: Path) -> None:
    async with managed_node(data_dir) as api:
        passphrase = await api.keyring.encrypt("${BACKUP_PASSPHRASE}", "BackupSchedule/daily/passphrase")
        await store(api, "BackupSchedule", destination="/backups", passphrase=passphrase)
        await store(api, schedule.BACKUP_STATUSES.name, name="daily", backup="id", denied_images=2)
        warning, error = await doctor(api)
        assert warning.startswith("warning: BackupSchedule daily: its passphrase is only a placeholder")
        assert error.startswith("error: BackupSchedule daily does not work: the backup lacks 2 images")


async def test_schedule_is_not_repeated_while_the_log_is_too_full_for_its_status(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    open_destination = AsyncMock(side_effect=OSError("no such bucket"))
    propose = AsyncMock(side_effect=LogFull("the disk is full"))
    monkeypatch.setattr(schedule, "_open_destination", open_destination)
    monkeypatch.setattr(ControllerContext, "propose_or_raise", propose)
    async with managed_node(data_dir) as api:
        await store(api, "BackupSchedule", destination="/backups")
        async with in_background(schedule.BackupJob.run(controller_context(api, "backup"))):
            await until(lambda: propose.await_count)
            await store(api, schedule.BACKUP_STATUSES.name, name="daily")  # This starts another round.
            await until(lambda: propose.await_count > 1)
    assert open_destination.await_count == 1


async def test_failed_schedule_runs_once_more_after_a_restart(data_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    open_destination = AsyncMock(side_effect=BackupError("it may not write there"))
    monkeypatch.setattr(schedule, "_open_destination", open_destination)
    monkeypatch.setattr("node.metadata.watch.Subscription.wait", AsyncMock(side_effect=TimeoutError))
    async with managed_node(data_dir) as api:
        await api.apply(document("BackupSchedule", "daily", {"destination": "/backups", "passphrase": "a"}))
        for starts in (1, 2):
            with pytest.raises(TimeoutError):  # The controller has nothing left to do.
                await schedule.BackupJob.run(controller_context(api, "backup"))
            assert open_destination.call_count == starts
