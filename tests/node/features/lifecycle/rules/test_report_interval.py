"""The rate at which the leader updates the gauges of the quotas."""

import asyncio
from contextlib import suppress
from types import SimpleNamespace

import pytest

from node.features.lifecycle.rules import controller
from tests.support.virtual_time import on_virtual_time


@on_virtual_time
async def test_waiting_for_a_busy_machine_does_not_delay_the_next_report(monkeypatch: pytest.MonkeyPatch) -> None:
    reports = []

    async def watch(_):
        while True:
            yield

    async def read_after_two_seconds(query):
        await asyncio.sleep(2)
        reports.append(query(None))
        return reports[-1]

    monkeypatch.setattr(controller, "_statuses_to_report", lambda _: [])
    with suppress(TimeoutError):
        async with asyncio.timeout(60):
            await controller.report_quotas(SimpleNamespace(watch=watch, read_local=read_after_two_seconds))
    assert len(reports) == 9  # One every 7 s.
