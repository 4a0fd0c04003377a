"""The rate at which every member surveys the others."""

import asyncio
from unittest.mock import AsyncMock, MagicMock

import pytest

from consensus.system import clock
from node import pace
from node.features.placement.copies import controller
from node.features.placement.copies.controller import MAX_REQUESTS_PER_SECOND, report_seconds
from node.features.placement.copies.counts import BlobCounts
from replication.timing import TICK_SECONDS
from tests.support.virtual_time import on_virtual_time


@pytest.mark.parametrize("peers", [2, 11, 63])
@pytest.mark.parametrize("is_urgent", [False, True])
def test_requests_of_a_member_do_not_grow_with_the_cluster(peers: int, is_urgent: bool) -> None:
    assert peers / report_seconds(peers, is_urgent=is_urgent) <= MAX_REQUESTS_PER_SECOND


def test_small_cluster_reports_missing_blobs_promptly() -> None:
    assert report_seconds(2, is_urgent=True) == TICK_SECONDS


@on_virtual_time
async def test_layout_that_keeps_changing_does_not_make_reports_run_back_to_back(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def take_one_second(layout: object) -> None:
        await asyncio.sleep(1)

    monkeypatch.setattr(clock, "process_cpu_seconds", clock.monotonic)
    reporter = controller._Reporter(MagicMock())
    set_gauges = AsyncMock(side_effect=take_one_second)
    monkeypatch.setattr(BlobCounts, "updated", AsyncMock(return_value=BlobCounts()))
    monkeypatch.setattr(reporter, "_survey", AsyncMock(side_effect=object))
    monkeypatch.setattr(reporter, "_set_gauges", set_gauges)

    for _ in range(60):
        await reporter.report()
        await asyncio.sleep(1)
    assert 3 <= set_gauges.await_count <= 60 / pace.COPIES_REPORT_AFTER_CHANGE.pause_after(1) + 1


@on_virtual_time
async def test_slow_report_does_not_leave_the_gauges_stale(monkeypatch: pytest.MonkeyPatch) -> None:
    async def take_one_minute(layout: object) -> None:
        await asyncio.sleep(60)

    monkeypatch.setattr(clock, "process_cpu_seconds", clock.monotonic)
    reporter = controller._Reporter(MagicMock())
    set_gauges = AsyncMock(side_effect=take_one_minute)
    monkeypatch.setattr(BlobCounts, "updated", AsyncMock(return_value=BlobCounts()))
    monkeypatch.setattr(reporter, "_survey", AsyncMock(return_value=object()))
    monkeypatch.setattr(reporter, "_set_gauges", set_gauges)

    await reporter.report()
    await asyncio.sleep(300)
    await reporter.report()
    assert set_gauges.await_count == 2


@on_virtual_time
async def test_report_that_waited_for_a_busy_machine_does_not_delay_the_next(monkeypatch: pytest.MonkeyPatch) -> None:
    async def wait_for_the_cpu(layout: object) -> None:
        await asyncio.sleep(10)

    monkeypatch.setattr(clock, "process_cpu_seconds", lambda: clock.monotonic() / 100)
    reporter = controller._Reporter(MagicMock())
    set_gauges = AsyncMock(side_effect=wait_for_the_cpu)
    monkeypatch.setattr(BlobCounts, "updated", AsyncMock(return_value=BlobCounts()))
    monkeypatch.setattr(reporter, "_survey", AsyncMock(return_value=object()))
    monkeypatch.setattr(reporter, "_set_gauges", set_gauges)

    await reporter.report()
    await asyncio.sleep(controller.REPORT_SECONDS)
    await reporter.report()
    assert set_gauges.await_count == 2
