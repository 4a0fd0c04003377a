"""The order in which proposals enter the log, and the queue in front of a log that cannot keep up."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from typing import NoReturn

import pytest

from consensus.errors import LogBusy
from consensus.fairness.queue import ProposalQueue
from consensus.model.shares import ADMINISTRATORS_SHARE, access_share
from consensus.proposer import Proposer, current_actor
from consensus.state.commands.base import SYSTEM, Actor, Command, CommandResult, ResultStatus
from consensus.state.machine import ApplyCost
from consensus.system import clock
from consensus.system.hold import HOLD_SECONDS, start_hold
from consensus.system.overload import INITIAL_CONCURRENCY
from node.metadata.rpc import CALL_TIMEOUT_SECONDS
from tests.support.consensus.commands import record
from tests.support.virtual_time import on_virtual_time

pytestmark = pytest.mark.e2e

COMMAND = record(1)


def actor_of(share: str) -> Actor:
    return Actor("someone", share=share, cheap_only=True)


@dataclass
class SlowLog:
    """A channel to a log that applies `rate` commands per second, and answers `delay_seconds` later."""

    rate: float
    delay_seconds: float = 0.0
    queue: ProposalQueue = field(default_factory=ProposalQueue)
    applied: Counter[str] = field(default_factory=Counter)
    refusals: list[LogBusy] = field(default_factory=list)
    longest_seconds: float = 0.0  # Of one call.
    calls: int = 0
    _free_at: float = 0.0

    async def register(self, name: str) -> int:
        return 1

    async def propose(
        self, proposer: int, sequence: int, acknowledged: int, command: Command, actor: Actor = SYSTEM
    ) -> CommandResult:
        self.calls += 1
        started_at = clock.monotonic()
        async with self.queue.admit(command, actor):
            self._free_at = max(self._free_at, clock.monotonic()) + 1 / self.rate
            await asyncio.sleep(self._free_at + self.delay_seconds - clock.monotonic())
        self.applied[actor.share] += 1
        self.longest_seconds = max(self.longest_seconds, clock.monotonic() - started_at)
        return CommandResult(ResultStatus.DONE, 1)

    async def run_writers(self, shares: list[str], seconds: float) -> None:
        """Run one writer for each item of `shares`."""
        proposer = Proposer(self, "test")
        writers = [asyncio.create_task(self._write(proposer, share)) for share in shares]
        ended, _ = await asyncio.wait(writers, timeout=seconds)
        for writer in writers:
            writer.cancel()
        await asyncio.wait(writers)
        assert not ended

    async def _write(self, proposer: Proposer, share: str) -> NoReturn:
        current_actor.set(Actor("someone", share=share))
        while True:
            try:
                await proposer.propose(COMMAND)
            except LogBusy as error:
                self.refusals.append(error)
                await asyncio.sleep(error.retry_seconds)


@pytest.mark.parametrize("projects", [1, 5])
@on_virtual_time
async def test_overload_keeps_the_rate_and_holds_the_excess_so_that_nothing_times_out(projects: int) -> None:
    log = SlowLog(rate=20)
    await log.run_writers([f"project:{number % projects}" for number in range(300)], seconds=18)

    assert log.applied.total() > 0.95 * 20 * 18
    assert log.longest_seconds < CALL_TIMEOUT_SECONDS
    assert not log.refusals


@on_virtual_time
async def test_proposal_is_refused_at_the_end_of_its_requests_hold() -> None:
    log = SlowLog(rate=1)
    current_actor.set(actor_of("project:a"))
    started_at = clock.monotonic()
    start_hold()
    await asyncio.sleep(HOLD_SECONDS - 3)
    log.queue.charge([ApplyCost("project:a", 100, 0, changed_resources=False, is_costly=True)], log.queue.history)

    with pytest.raises(LogBusy):
        await Proposer(log, "test").propose(COMMAND)
    assert HOLD_SECONDS <= clock.monotonic() - started_at < 25


@on_virtual_time
async def test_backlog_of_many_projects_is_not_sent_again_and_again() -> None:
    log = SlowLog(rate=10)
    await log.run_writers([f"project:{number % 50}" for number in range(600)], seconds=18)

    assert log.applied.total() > 0.95 * 10 * 18
    assert log.calls < 3 * 600


@on_virtual_time
async def test_backlog_drains_quickly_after_a_pause_of_the_log() -> None:
    log = SlowLog(rate=100_000, delay_seconds=0.3, _free_at=clock.monotonic() + 4)
    proposer = Proposer(log, "test")
    current_actor.set(actor_of("project:a"))

    async with asyncio.timeout(10):
        await asyncio.gather(*(proposer.propose(COMMAND) for _ in range(500)))
    assert log.applied.total() == 500


@on_virtual_time
async def test_moderate_backlog_waits_and_is_not_refused() -> None:
    log = SlowLog(rate=20)
    await log.run_writers(["project:a"] * 50, seconds=40)
    assert not log.refusals


@on_virtual_time
async def test_quiet_project_is_not_refused_or_starved_during_an_overload() -> None:
    log = SlowLog(rate=20)
    await log.run_writers(["project:busy"] * 300 + ["project:quiet"], seconds=18)
    assert log.applied["project:quiet"] >= 10
    assert not [refusal for refusal in log.refusals if "project:quiet" in str(refusal)]


@on_virtual_time
async def test_distant_leader_does_not_count_as_an_overload() -> None:
    log = SlowLog(rate=100_000, delay_seconds=0.45)
    await log.run_writers(["project:a"] * 400, seconds=4)
    before = log.applied.total()
    await log.run_writers(["project:a"] * 400, seconds=1)
    assert log.applied.total() - before == 2 * 400
    assert not log.refusals


@pytest.mark.parametrize("delay_seconds", [1.3, 2.0])
@on_virtual_time
async def test_slow_links_do_not_keep_the_limit_at_its_minimum(delay_seconds: float) -> None:
    log = SlowLog(rate=100_000, delay_seconds=delay_seconds)
    await log.run_writers(["project:a"] * 20, seconds=90)

    before = log.applied.total()
    await log.run_writers(["project:a"] * 20, seconds=delay_seconds + 0.1)
    assert log.applied.total() - before == 20


@pytest.mark.parametrize("share", [access_share("project:0"), ADMINISTRATORS_SHARE, "system:leases"])
@on_virtual_time
async def test_revocations_and_the_registry_itself_do_not_wait_for_pushes(share: str) -> None:
    queue = ProposalQueue()
    async with AsyncExitStack() as held:
        for number in range(INITIAL_CONCURRENCY):
            await held.enter_async_context(queue.admit(COMMAND, actor_of(f"project:{number}")))
        with pytest.raises(LogBusy):
            await held.enter_async_context(queue.admit(COMMAND, actor_of("project:late")))

        started_at = clock.monotonic()
        async with queue.admit(COMMAND, actor_of(share)):
            assert clock.monotonic() == started_at


@pytest.mark.parametrize("cpu_seconds", [0.0, 1.1], ids=["waiting for capacity", "waiting for its time to apply"])
@on_virtual_time
async def test_proposals_of_a_share_enter_the_log_in_order(cpu_seconds: float) -> None:
    queue = ProposalQueue()
    queue.charge([ApplyCost("project:a", cpu_seconds, 0, changed_resources=False)], queue.history)
    entered = []

    async def propose(number: int, *, is_cheap: bool = True) -> None:
        async with queue.admit(COMMAND, Actor("someone", share="project:a", cheap_only=is_cheap)):
            entered.append(number)
            await asyncio.sleep(0.01)

    async with asyncio.TaskGroup() as tasks:
        for number in range(200):
            tasks.create_task(propose(number))
        tasks.create_task(propose(200, is_cheap=False))
    assert entered == list(range(201))
