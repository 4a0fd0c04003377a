"""A standalone node that starts with a fast clock deletes nothing by age for a day."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from consensus.system import clock
from node.maintenance import time_gaps
from node.maintenance.clock_skew import ClockSkewCheck
from node.maintenance.time_gaps import TRUSTED_TIME_FILE, TimeGapCheck
from tests.support.access import advance_wall_clock
from tests.support.waiting import until

HOUR_SECONDS = 3600
DAY_SECONDS = 24 * HOUR_SECONDS


async def may_delete_after_start(data_dir: Path, log_time_ms: int = 0) -> bool:
    return await ClockSkewCheck(None, list, TimeGapCheck(data_dir, log_time_ms).is_trusted).is_in_sync()


async def save(check: TimeGapCheck, data_dir: Path) -> None:
    (data_dir / TRUSTED_TIME_FILE).unlink(missing_ok=True)
    saving = asyncio.create_task(check.keep_saving())
    await until((data_dir / TRUSTED_TIME_FILE).exists)
    saving.cancel()
    await asyncio.wait([saving])


async def test_a_gap_of_over_a_day_pauses_deletion_until_the_clock_is_corrected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await save(TimeGapCheck(tmp_path, 0), tmp_path)
    advance_wall_clock(monkeypatch, 23 * HOUR_SECONDS)
    assert await may_delete_after_start(tmp_path)

    advance_wall_clock(monkeypatch, 100 * DAY_SECONDS)
    await save(TimeGapCheck(tmp_path, 0), tmp_path)
    assert not await may_delete_after_start(tmp_path, log_time_ms=clock.wall_ms())

    advance_wall_clock(monkeypatch, -100 * DAY_SECONDS)
    assert await may_delete_after_start(tmp_path)


async def test_the_pause_ends_after_a_day_of_running_across_restarts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await save(TimeGapCheck(tmp_path, 0), tmp_path)
    advance_wall_clock(monkeypatch, 3 * DAY_SECONDS)
    monotonic = clock.monotonic
    trusted = []
    for _ in range(2):
        check = TimeGapCheck(tmp_path, 0)
        assert not check.is_trusted()
        with monkeypatch.context() as patch:
            patch.setattr(clock, "monotonic", lambda: monotonic() + 0.6 * time_gaps.PAUSE_SECONDS)
            trusted.append(check.is_trusted())
            await save(check, tmp_path)
    assert trusted == [False, True]


async def test_without_a_valid_file_the_time_of_the_log_counts(tmp_path: Path) -> None:
    (tmp_path / TRUSTED_TIME_FILE).write_bytes(b"\0")
    assert await may_delete_after_start(tmp_path, clock.wall_ms())
    assert not await may_delete_after_start(tmp_path, clock.wall_ms() - 2000 * DAY_SECONDS)
