"""Tests how faults are drawn from a seed, and that an injected fault is always healed."""

from __future__ import annotations

import asyncio
from itertools import pairwise
from random import Random

import pytest

from chaos.histories.faults import FAULT_KINDS, LEADER, NETWORK_FAULTS, Injection, draw_faults, run_injection
from tests.support.virtual_time import on_virtual_time

pytestmark = pytest.mark.e2e

NAMES = ("eu", "us", "ap")


class FakeFault:
    """A fake fault that records when it is injected and healed."""

    def __init__(self) -> None:
        self.events: list[str] = []
        self.injected = asyncio.Event()

    async def inject(self) -> None:
        self.events.append("injected")
        self.injected.set()

    async def fail(self) -> None:
        self.events.append("partly injected")
        raise OSError("injection failed")

    async def heal(self) -> None:
        await asyncio.sleep(0.01)
        self.events.append("healed")


def test_draw_faults_is_deterministic_and_covers_all_kinds() -> None:
    drawn = [draw_faults(Random(seed), 30, NAMES, FAULT_KINDS) for seed in range(40)]
    assert drawn == [draw_faults(Random(seed), 30, NAMES, FAULT_KINDS) for seed in range(40)]
    assert {fault.kind for faults in drawn for fault in faults} == set(FAULT_KINDS)
    assert {fault.target for faults in drawn for fault in faults} == {*NAMES, LEADER}


@pytest.mark.parametrize("seed", range(20))
def test_faults_end_within_run_and_never_overlap_within_group(seed: int) -> None:
    faults = draw_faults(Random(seed), 30, NAMES, FAULT_KINDS)
    assert all(fault.start_seconds >= 0 and fault.start_seconds + fault.duration_seconds <= 30 for fault in faults)
    assert all(fault.target == LEADER for fault in faults if fault.kind == "partition-leader")
    for is_network in (True, False):
        group = [fault for fault in faults if (fault.kind in NETWORK_FAULTS) == is_network]
        assert all(
            one.start_seconds + one.duration_seconds < next_one.start_seconds for one, next_one in pairwise(group)
        )


def test_no_faults_are_drawn_without_kinds() -> None:
    assert draw_faults(Random(1), 30, NAMES, ()) == ()


@on_virtual_time
async def test_injected_fault_is_healed() -> None:
    fault = FakeFault()
    await run_injection(Injection(fault.inject, fault.heal), 0.01)
    assert fault.events == ["injected", "healed"]


@on_virtual_time
async def test_fault_is_healed_when_injection_fails() -> None:
    fault = FakeFault()
    with pytest.raises(OSError, match="injection failed"):
        await run_injection(Injection(fault.fail, fault.heal), 0.01)
    assert fault.events == ["partly injected", "healed"]


@on_virtual_time
async def test_healing_completes_despite_cancellation() -> None:
    fault = FakeFault()
    task = asyncio.create_task(run_injection(Injection(fault.inject, fault.heal), 60))
    await fault.injected.wait()
    task.cancel()
    await asyncio.sleep(0.001)
    task.cancel()  # The second cancellation arrives during healing.
    with pytest.raises(asyncio.CancelledError):
        await task
    assert fault.events == ["injected", "healed"]
