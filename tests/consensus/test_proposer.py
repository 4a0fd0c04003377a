"""Tests that `Proposer` applies each command exactly once over a channel that loses requests and responses."""

import asyncio
import itertools
from collections import Counter
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from consensus.errors import InvalidCommand, LogFull, LogPartitioned, LogUnavailable
from consensus.fairness import queue
from consensus.log.standalone import StandaloneLog
from consensus.proposer import DEFAULT_DEADLINE_SECONDS, MAX_IN_FLIGHT, Proposer, current_actor
from consensus.replica import Replica
from consensus.state.commands.base import (
    MAX_COMMAND_BYTES,
    SYSTEM,
    Actor,
    Command,
    CommandResult,
    ResultReason,
    ResultStatus,
)
from consensus.state.commands.manifests import StageContent
from consensus.state.machine import StateMachine
from tests.support.consensus.commands import REPOSITORY, mount, record
from tests.support.content import numbered_digest
from tests.support.seeds import examples

DEADLINE_SECONDS = 100.0
OK, REQUEST_LOST, RESPONSE_LOST, FULL, HANG, PARTITIONED = (
    "ok",
    "request lost",
    "response lost",
    "log full",
    "hang",
    "partitioned",
)


class FaultyChannel:
    """A channel to `replica` that injects the next of `faults` into each attempt, and works normally after the last.

    It also asserts that the proposer's watermark stays below every sequence number that is in flight.
    """

    def __init__(self, replica: Replica, faults: Iterable[str] = ()) -> None:
        self.replica = replica
        self.faults = iter(faults)
        self.registered: list[int] = []
        self.attempts: list[tuple[int, int, int]] = []
        self.in_flight: Counter[tuple[int, int]] = Counter()
        self.fault_injected = asyncio.Event()

    async def register(self, name: str) -> int:
        proposer = await self._call_with_fault(lambda: self.replica.register(name))
        self.registered.append(proposer)
        return proposer

    async def propose(
        self, proposer: int, sequence: int, acknowledged: int, command: Command, actor: Actor = SYSTEM
    ) -> CommandResult:
        self.attempts.append((proposer, sequence, acknowledged))
        self.in_flight[proposer, sequence] += 1
        assert all(acknowledged < other_sequence for session, other_sequence in self.in_flight if session == proposer)
        try:
            return await self._call_with_fault(
                lambda: self.replica.propose(proposer, sequence, acknowledged, command, actor)
            )
        finally:
            del self.in_flight[proposer, sequence]

    async def _call_with_fault[T](self, call: Callable[[], Coroutine[Any, Any, T]]) -> T:
        fault = next(self.faults, OK)
        if fault != OK:
            self.fault_injected.set()
        if fault == REQUEST_LOST:
            raise LogUnavailable("the request was lost")
        if fault == FULL:
            raise LogFull("the disk is full")
        if fault == PARTITIONED:
            raise LogPartitioned("no quorum")
        if fault == HANG:
            await asyncio.Event().wait()
        response = await call()
        if fault == RESPONSE_LOST:
            raise LogUnavailable("the response was lost")
        return response


@asynccontextmanager
async def open_replica(directory: Path) -> AsyncIterator[Replica]:
    log, state = StandaloneLog.open(directory / "wal"), StateMachine.open(directory / "state", "c" * 32)
    try:
        async with asyncio.timeout(DEADLINE_SECONDS), Replica.open(log, state) as replica:
            yield replica
    finally:
        await log.close()
        state.close()


async def test_proposer_can_use_replica_as_channel(tmp_path: Path) -> None:
    async with open_replica(tmp_path) as replica:
        proposer = Proposer(replica, "test")
        assert (await proposer.propose(record(1))).created
        assert not (await proposer.propose(record(1))).created
        assert (await proposer.propose(mount(2))).reason is ResultReason.BLOB_UNKNOWN


async def test_concurrent_proposals_share_one_session(tmp_path: Path) -> None:
    async with open_replica(tmp_path) as replica:
        channel = FaultyChannel(replica)
        proposer = Proposer(channel, "test")
        results = await asyncio.gather(*(proposer.propose(record(number)) for number in range(300)))
        assert all(result.created for result in results)
        assert len(channel.registered) == 1
        assert sorted(sequence for _, sequence, _ in channel.attempts) == list(range(1, 301))


async def test_watermark_advances_with_each_result(tmp_path: Path) -> None:
    async with open_replica(tmp_path) as replica:
        channel = FaultyChannel(replica)
        proposer = Proposer(channel, "test")
        for number in range(5):
            await proposer.propose(record(number))
        assert [(sequence, acknowledged) for _, sequence, acknowledged in channel.attempts] == [
            (number + 1, number) for number in range(5)
        ]


@pytest.mark.parametrize(
    "faults",
    [
        (RESPONSE_LOST,),
        (REQUEST_LOST,),
        (RESPONSE_LOST, REQUEST_LOST, RESPONSE_LOST),
        (RESPONSE_LOST, FULL),
        (REQUEST_LOST, FULL, RESPONSE_LOST),
    ],
    ids=", ".join,
)
async def test_retry_reuses_the_sequence_number(tmp_path: Path, faults: tuple[str, ...]) -> None:
    async with open_replica(tmp_path) as replica:
        channel = FaultyChannel(replica, (OK, *faults))
        result = await Proposer(channel, "test").propose(record(1))
        assert result.created
        assert [sequence for _, sequence, _ in channel.attempts] == [1] * (len(faults) + 1)


async def test_registration_is_retried_until_it_succeeds(tmp_path: Path) -> None:
    async with open_replica(tmp_path) as replica:
        channel = FaultyChannel(replica, (REQUEST_LOST, RESPONSE_LOST, REQUEST_LOST))
        proposer = Proposer(channel, "test")
        results = await asyncio.gather(*(proposer.propose(record(number)) for number in range(20)))
        assert all(result.created for result in results)
        assert len(channel.registered) == 1


async def test_log_full_on_first_attempt_is_not_retried(tmp_path: Path) -> None:
    async with open_replica(tmp_path) as replica:
        channel = FaultyChannel(replica, (OK, FULL))
        proposer = Proposer(channel, "test")
        with pytest.raises(LogFull):
            await proposer.propose(record(1))
        assert (await proposer.propose(record(1))).created
        assert [attempt[1:] for attempt in channel.attempts] == [(1, 0), (2, 1)]


@pytest.mark.parametrize("faults", [(PARTITIONED,), (OK, PARTITIONED), (OK, REQUEST_LOST, PARTITIONED)], ids=", ".join)
async def test_partition_fails_the_proposal_without_retry(tmp_path: Path, faults: tuple[str, ...]) -> None:
    async with open_replica(tmp_path) as replica:
        channel = FaultyChannel(replica, faults)
        proposer = Proposer(channel, "test")
        with pytest.raises(LogPartitioned):
            await proposer.propose(record(1))
        assert (await proposer.propose(record(1))).created


async def test_invalid_command_is_not_retried(tmp_path: Path) -> None:
    async with open_replica(tmp_path) as replica:
        channel = FaultyChannel(replica)
        proposer = Proposer(channel, "test")
        with pytest.raises(InvalidCommand):
            await proposer.propose(StageContent(REPOSITORY, numbered_digest(1), 0, 2, bytes(MAX_COMMAND_BYTES)))
        assert (await proposer.propose(record(1))).created
        assert [attempt[1:] for attempt in channel.attempts] == [(1, 0), (2, 1)]


@pytest.mark.parametrize(
    "faults",
    [itertools.repeat(REQUEST_LOST), (OK, *[REQUEST_LOST] * 1000), (HANG,), (OK, HANG)],
    ids=["registration lost", "proposal lost", "registration hangs", "proposal hangs"],
)
async def test_proposal_without_response_fails_at_the_deadline(tmp_path: Path, faults: Iterable[str]) -> None:
    async with open_replica(tmp_path) as replica:
        channel = FaultyChannel(replica, faults)
        proposer = Proposer(channel, "test", deadline_seconds=0.2)
        with pytest.raises(LogUnavailable, match=r"no response within 0\.2 s"):
            await proposer.propose(record(1))
        channel.faults = iter(())
        proposer._deadline_seconds = DEFAULT_DEADLINE_SECONDS  # The short deadline could expire on a slow disk.
        result = await proposer.propose(record(2))
        assert result.created
        proposer_id, sequence, acknowledged = channel.attempts[-1]
        assert acknowledged == sequence - 1
        late = await replica.propose(proposer_id, sequence - 1, 0, record(1))
        assert late.reason in (ResultReason.ALREADY_ACKNOWLEDGED, ResultReason.NONE)


async def test_outcome_of_a_lost_response_is_found_although_the_share_has_to_wait(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(queue, "FREE_SECONDS", -1000)
    monkeypatch.setattr(queue, "MAX_DELAY_SECONDS", 1000)
    async with open_replica(tmp_path) as replica:
        current_actor.set(Actor("someone", share="project:a"))
        assert (await Proposer(FaultyChannel(replica, (OK, RESPONSE_LOST)), "test").propose(record(1))).created


async def test_expired_session_is_registered_again(tmp_path: Path) -> None:
    async with open_replica(tmp_path / "one") as one, open_replica(tmp_path / "two") as two:
        await one.register("uses up an id, so that replica two does not know the next one")
        channel = FaultyChannel(one)
        proposer = Proposer(channel, "test")
        await proposer.propose(record(1))
        channel.replica = two
        results = await asyncio.gather(*(proposer.propose(record(number)) for number in range(20)))
        assert all(result.created for result in results)
        assert len(channel.registered) == 2


async def test_expired_session_does_not_retry_a_possibly_applied_command(tmp_path: Path) -> None:
    async with open_replica(tmp_path / "one") as one, open_replica(tmp_path / "two") as two:
        channel = FaultyChannel(two, (OK, REQUEST_LOST))
        await two.register("uses up an id, so that replica one does not know the next one")
        proposer = Proposer(channel, "test")
        proposing = asyncio.create_task(proposer.propose(record(1)))
        await channel.fault_injected.wait()
        channel.replica = one
        with pytest.raises(LogUnavailable, match="may or may not be applied"):
            await proposing
        assert (await proposer.propose(record(1))).created
        assert len(channel.registered) == 2


class UnknownSessionChannel(FaultyChannel):
    """A channel that returns session ids that the replica does not know."""

    async def register(self, name: str) -> int:
        self.registered.append(10**9)
        return 10**9


async def test_number_of_sessions_per_command_is_limited(tmp_path: Path) -> None:
    async with open_replica(tmp_path) as replica:
        channel = UnknownSessionChannel(replica)
        with pytest.raises(LogUnavailable, match="the command was not applied"):
            await Proposer(channel, "test").propose(record(1))
        assert len(channel.registered) == 3


async def test_cancelled_proposal_releases_the_watermark(tmp_path: Path) -> None:
    async with open_replica(tmp_path) as replica:
        channel = FaultyChannel(replica, (OK, OK, HANG))
        proposer = Proposer(channel, "test")
        await proposer.propose(record(1))
        stuck = asyncio.create_task(proposer.propose(record(2)))
        await channel.fault_injected.wait()
        await proposer.propose(record(3))
        await proposer.propose(record(4))
        assert channel.attempts[-1][1:] == (4, 1)
        stuck.cancel()
        with pytest.raises(asyncio.CancelledError):
            await stuck
        await proposer.propose(record(5))
        assert channel.attempts[-1][1:] == (5, 4)


async def test_proposals_in_flight_are_limited(tmp_path: Path) -> None:
    async with open_replica(tmp_path) as replica:
        channel = FaultyChannel(replica, (OK, OK, *[HANG] * MAX_IN_FLIGHT))
        proposer = Proposer(channel, "test")
        await proposer.propose(mount(0))
        tasks = [asyncio.create_task(proposer.propose(mount(number))) for number in range(MAX_IN_FLIGHT + 100)]
        for _ in range(len(tasks)):
            await asyncio.sleep(0)
        assert channel.in_flight.total() == MAX_IN_FLIGHT
        for task in tasks[:100]:
            task.cancel()
        assert all(result.reason is ResultReason.BLOB_UNKNOWN for result in await asyncio.gather(*tasks[-100:]))
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)


@settings(max_examples=examples(40))
@given(
    faults=st.lists(st.sampled_from([OK, REQUEST_LOST, RESPONSE_LOST, FULL]), max_size=60),
    cancelled=st.sets(st.integers(0, 29), max_size=10),
    loop_iterations=st.integers(0, 30),
)
def test_commands_are_applied_exactly_once_under_random_faults(
    tmp_path_factory: pytest.TempPathFactory, faults: list[str], cancelled: set[int], loop_iterations: int
) -> None:
    directory = tmp_path_factory.mktemp("lost")
    asyncio.run(_propose_thirty(directory, faults, cancelled, loop_iterations))


async def _propose_thirty(directory: Path, faults: list[str], cancelled: set[int], loop_iterations: int) -> None:
    async with open_replica(directory) as replica:
        channel = FaultyChannel(replica, (OK, *faults))
        proposer = Proposer(channel, "test")
        tasks = [asyncio.create_task(proposer.propose(record(number))) for number in range(30)]
        for _ in range(loop_iterations):
            await asyncio.sleep(0)
        for number in cancelled:
            tasks[number].cancel()
        results = await asyncio.gather(*tasks, return_exceptions=True)
        channel.faults = iter(())  # Leftover faults must not affect the checks below.
        for number, result in enumerate(results):
            if isinstance(result, CommandResult):
                assert (result.status, result.created) == (ResultStatus.DONE, True)
            elif isinstance(result, LogFull):
                assert (await proposer.propose(record(number))).created
            else:
                assert isinstance(result, asyncio.CancelledError)
                assert number in cancelled
        await proposer.propose(record(99))
        _, sequence, acknowledged = channel.attempts[-1]
        assert acknowledged == sequence - 1
