"""The runs of backup schedules."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from consensus.errors import LogUnavailable
from node.features.operations.backup import schedule
from tests.support.gateway.controllers import controller_context
from tests.support.management import document, managed_node


async def test_schedule_stays_due_if_the_leader_changes_during_its_run(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with managed_node(data_dir) as api:
        await api.apply(document("BackupSchedule", "daily", {"destination": "/backups"}))
        monkeypatch.setattr(schedule, "_open_destination", AsyncMock(side_effect=LogUnavailable("no leader")))
        with pytest.raises(LogUnavailable):
            await schedule.run_schedules(controller_context(api, "backup"))

        (status,) = (await api.get("/backup-schedules"))["schedules"]
        assert not status.get("next_run_ms")
