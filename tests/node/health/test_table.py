"""Tests for the health table, and for the loop that runs a probe."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator

import pytest

from consensus.system import linux
from consensus.system.tasks import in_background
from node.health import probing
from node.health.checks import PASSED, Check, Outcome
from node.health.probing import keep_probing
from node.health.table import SLOT_BYTES, TABLE_BYTES, HealthTable
from tests.support.virtual_time import on_virtual_time

FAILED = Outcome("failed", "the bucket is down", "Start it.")


@pytest.fixture
def descriptor() -> Iterator[int]:
    memory = linux.memfd_create("test-health")
    os.ftruncate(memory, TABLE_BYTES)
    yield memory
    os.close(memory)


def state_of(table: HealthTable, check: Check = Check.STORE) -> str | None:
    result = table.result(check)
    return result.state if result else None


@on_virtual_time
async def test_report_is_shared_and_expires(descriptor: int) -> None:
    writer = HealthTable(descriptor)
    reader = HealthTable(descriptor)
    assert state_of(reader) is None

    writer.report(Check.STORE, PASSED, valid_seconds=10)
    await asyncio.sleep(9)
    assert (state_of(reader), state_of(reader, Check.DISK)) == ("ok", None)
    await asyncio.sleep(2)
    result = reader.result(Check.STORE)
    assert result
    assert (result.state, result.age_seconds) == ("failed", 11)
    assert "has not reported" in result.cause


def test_long_or_invalid_text_stays_in_its_slot(descriptor: int) -> None:
    table = HealthTable(descriptor)
    for check in reversed(Check):
        table.report(check, Outcome("warning", "\udc80" + "\U0001f600" * 9000, "\U0001f600" * 9000), valid_seconds=60)
    assert {state_of(HealthTable(descriptor), check) for check in Check} == {"warning"}


def test_half_written_slot_yields_the_previous_record(descriptor: int) -> None:
    table = HealthTable(descriptor)
    table.report(Check.STORE, FAILED, valid_seconds=60)
    assert state_of(table) == "failed"
    os.pwrite(descriptor, b"\xff" * 20, SLOT_BYTES * list(Check).index(Check.STORE))
    assert state_of(table) == "failed"


@on_virtual_time
async def test_state_changes_only_after_two_probes_in_a_row() -> None:
    table = HealthTable()
    outcomes = iter([PASSED, FAILED, PASSED, FAILED, FAILED, PASSED, FAILED, PASSED, PASSED])
    states: list[str | None] = []
    done = asyncio.Event()

    async def probe() -> Outcome:
        states.append(state_of(table))
        outcome = next(outcomes, None)
        if outcome is None:
            done.set()
        return outcome or PASSED

    async with in_background(keep_probing(table, Check.STORE, probe)):
        await done.wait()
    assert states[1:] == ["ok", "ok", "ok", "ok", "failed", "failed", "failed", "failed", "ok"]


@on_virtual_time
async def test_another_gateway_takes_over_a_probe_whose_reports_stop(monkeypatch: pytest.MonkeyPatch) -> None:
    table = HealthTable()
    with monkeypatch.context() as other_process:
        other_process.setattr(os, "getpid", lambda: 1)
        table.report(Check.STORE, PASSED, valid_seconds=probing.VALID_SECONDS)

    async def probe() -> Outcome:
        raise RuntimeError("a bug")

    async with in_background(keep_probing(table, Check.STORE, probe)):
        await asyncio.sleep(probing.TAKEOVER_SECONDS - 1)
        assert state_of(table) == "ok"
        await asyncio.sleep(probing.INTERVAL_SECONDS + 2)
        assert table.has_reported_failure(Check.STORE)
