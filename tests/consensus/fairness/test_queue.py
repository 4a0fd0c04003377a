"""The queue in front of the log, and the selection of the shares that are filling the event history."""

from __future__ import annotations

from contextlib import AsyncExitStack
from types import SimpleNamespace

import pytest

from consensus.errors import HistoryFull, LogBusy
from consensus.fairness import queue as queue_module
from consensus.fairness.queue import CONTENDED_SHARE_UNITS, ProposalQueue
from consensus.model.history import HistorySettings
from consensus.model.names import Digest, RepositoryName, Tag
from consensus.state.commands.base import Actor, Command
from consensus.state.commands.blobs import DeleteBlob
from consensus.state.commands.manifests import DeleteTag, MoveTags
from consensus.state.machine import ApplyCost
from consensus.state.read.rules.history_usage import HistoryUsage, slowed_shares

REPOSITORY = RepositoryName("a/app")
CHEAP = DeleteBlob(REPOSITORY, Digest("sha256", "0" * 64))
COSTLY = MoveTags((), "rollback")


@pytest.fixture(autouse=True)
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """Stop the queue's clock, and make it refuse instead of waiting. The log has proved to keep up with any load."""
    monkeypatch.setattr("consensus.system.overload.INITIAL_CONCURRENCY", 2 * queue_module.MAX_PROPOSALS)
    stopped = SimpleNamespace(now=1000.0)
    stopped.monotonic = lambda: stopped.now
    monkeypatch.setattr(queue_module, "clock", stopped)
    monkeypatch.setattr(queue_module, "MAX_WAIT_SECONDS", 0)
    return stopped


async def admitted(queue: ProposalQueue, share: str, command: Command, held: AsyncExitStack | None = None) -> int:
    """Return how many commands of the share are admitted at once. They stay in flight until `held` is closed."""
    actor = Actor("someone", share=share, cheap_only=command is not COSTLY)
    async with AsyncExitStack() as own:
        for count in range(2000):
            try:
                await (held or own).enter_async_context(queue.admit(command, actor))
            except HistoryFull:
                raise
            except LogBusy:
                return count
    return 2000


def apply(queue: ProposalQueue, share: str, cpu_seconds: float = 0.0003, *, changed_resources: bool = False) -> None:
    queue.charge([ApplyCost(share, cpu_seconds, 100, changed_resources)], queue.history)


async def test_share_borrows_capacity_only_while_no_other_one_writes(clock: SimpleNamespace) -> None:
    queue = ProposalQueue()
    for _ in range(10_000):
        apply(queue, "project:a")
    assert await admitted(queue, "project:a", CHEAP) == 1024

    apply(queue, "project:b")
    assert await admitted(queue, "project:a", CHEAP) == CONTENDED_SHARE_UNITS
    clock.now += queue_module.CONTENTION_SECONDS
    apply(queue, "project:a")
    assert await admitted(queue, "project:a", CHEAP) == 1024


async def test_share_has_one_costly_command_in_flight_and_blocks_no_other_command() -> None:
    queue = ProposalQueue()
    async with AsyncExitStack() as held:
        assert await admitted(queue, "project:a", COSTLY, held) == 1
        assert await admitted(queue, "project:a", CHEAP, held) > 1000
        assert await admitted(queue, "project:b", CHEAP) > 100
        assert await admitted(queue, "project:b", COSTLY, held) == 1
        assert await admitted(queue, "administrators", COSTLY) == 2000


@pytest.mark.parametrize(("cpu_seconds", "changed_resources"), [(0.02, False), (0.0003, True)])
async def test_share_waits_for_what_it_has_cost_through_any_member(
    clock: SimpleNamespace, cpu_seconds: float, changed_resources: bool
) -> None:
    queue = ProposalQueue()
    apply(queue, "project:b")
    for _ in range(1000):
        apply(queue, "project:a", cpu_seconds, changed_resources=changed_resources)
    assert not await admitted(queue, "project:a", CHEAP)
    assert await admitted(queue, "project:b", CHEAP)

    clock.now += queue_module.MAX_DELAY_SECONDS
    assert await admitted(queue, "project:a", CHEAP)


async def test_share_that_fills_the_history_is_slowed_down_but_can_delete(clock: SimpleNamespace) -> None:
    queue = ProposalQueue()
    queue.charge([], HistoryUsage(slowed={"project:a": 1.0}))
    apply(queue, "project:a")
    with pytest.raises(HistoryFull, match="next one in 100 s"):
        await admitted(queue, "project:a", CHEAP)
    assert await admitted(queue, "project:a", DeleteTag(REPOSITORY, Tag("v1"), None))

    clock.now += 100
    assert await admitted(queue, "project:a", CHEAP)


@pytest.mark.parametrize(
    ("counts", "slowed"),
    [
        ({"a": 79_999}, {}),
        ({"a": 70_000, "b": 10_000}, {"a": 1}),
        ({"a": 500_000, "b": 39_999}, {"a": 1}),
        ({"a": 500_000, "b": 40_000}, {"a": 1, "b": 2}),
        ({"": 500_000, "administrators": 500_000, "a": 20_000}, {}),
        ({str(number): 999 for number in range(1000)}, {}),
    ],
)
def test_only_the_largest_shares_are_slowed_down(counts: dict[str, int], slowed: dict[str, float]) -> None:
    assert slowed_shares(counts, HistorySettings(rollback_window_seconds=100_000, max_events=100_000)) == slowed


async def test_one_long_command_costs_more_than_short_ones_under_contention() -> None:
    queue = ProposalQueue()
    apply(queue, "project:other")
    for _ in range(5):
        apply(queue, "project:short", queue_module.LONG_SECONDS)
    apply(queue, "project:long", 5 * queue_module.LONG_SECONDS)

    assert await admitted(queue, "project:short", COSTLY) == 1
    assert await admitted(queue, "project:long", COSTLY) == 0


async def test_pause_of_the_process_during_an_ordinary_push_delays_nobody() -> None:
    queue = ProposalQueue()
    apply(queue, "project:other")
    queue.charge([ApplyCost("project:unlucky", 0.5, 1, changed_resources=False, is_costly=False)], queue.history)
    assert await admitted(queue, "project:unlucky", CHEAP) == CONTENDED_SHARE_UNITS
