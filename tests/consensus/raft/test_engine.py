"""Tests of `RaftLog`: the shared log suite on one and on three members, then Raft-specific behaviour."""

import asyncio
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from chaos.harness.founding import initial_voter, voting_membership
from consensus.errors import LogUnavailable, StateRejected
from consensus.log.port import Entry, Log
from consensus.raft import node
from consensus.raft.engine import RaftLog
from consensus.raft.hardstate import HardState
from consensus.raft.identity import RaftIdentity
from consensus.raft.pysyncobj_pin import use_clock
from consensus.system import clock
from tests.support.consensus.log_suite import DEADLINE_SECONDS, LogSuite, OpenLog, read
from tests.support.raft.engines import (
    NAMES,
    SEGMENT_BYTES,
    lengthen_election_timeouts,
    open_member,
    raft_cluster,
    start_election,
    until_usable,
)
from tests.support.raft.memory_network import InMemoryNetwork
from tests.support.waiting import until

pytestmark = pytest.mark.e2e


class TestSingleMember(LogSuite):
    @pytest.fixture
    def open_log(self, tmp_path: Path) -> OpenLog:
        async def open_log() -> Log:
            log = open_member(tmp_path, InMemoryNetwork(), "a", ("a",))
            await until_usable(log)
            return log

        return open_log


class ClusterOwningLog(RaftLog):
    """A member that also closes the other two members when it is closed."""

    others: tuple[RaftLog, ...] = ()

    async def close(self) -> None:
        await super().close()
        for other in self.others:
            await other.close()


class TestThreeMembers(LogSuite):
    """The log suite on the member `a` of a three-member cluster, as the leader and as a follower."""

    @pytest.fixture(params=[pytest.param("a", id="leader", marks=pytest.mark.slow), pytest.param("b", id="follower")])
    def open_log(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> OpenLog:
        # The suite appends thousands of entries at once and the members share one interpreter, so a busy machine can
        # exceed the default timeout. A lost proposal still fails the test.
        monkeypatch.setattr(node, "REQUEST_TIMEOUT_SECONDS", DEADLINE_SECONDS)

        async def open_log() -> Log:
            network = InMemoryNetwork()
            log = ClusterOwningLog.open(
                tmp_path / "a",
                local_name="a",
                peers=("b", "c"),
                transport=network.transport("a"),
                applied=0,
                identity=RaftIdentity(initial_voter("a")),
                membership=voting_membership(NAMES),
                segment_bytes=SEGMENT_BYTES,
            )
            log.others = tuple(open_member(tmp_path, network, name) for name in "bc")
            start_election(log if request.param == "a" else log.others[0])
            await until_usable(log)
            await lengthen_election_timeouts(network, [log, *log.others])
            return log

        return open_log


async def append_without_quorum(log: RaftLog) -> None:
    """Append an entry on a partitioned leader, and check that it is not acknowledged."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(node, "REQUEST_TIMEOUT_SECONDS", 0.2)
        with pytest.raises(LogUnavailable):
            await log.append(b"lost")


async def elect_new_leader(candidate: RaftLog, voter: RaftLog) -> None:
    """Elect a leader among two members that have lost theirs, without waiting for the election timeout."""
    for log in (candidate, voter):
        log._node.core._last_leader_contact -= 60
    start_election(candidate)
    await until_usable(candidate)


async def test_all_members_accept_appends_and_read_the_same_entries(tmp_path: Path) -> None:
    async with raft_cluster(tmp_path) as logs:
        payloads = [f"{name} {number}".encode() for name in NAMES for number in range(100)]
        indexes = await asyncio.gather(*(logs[payload[:1].decode()].append(payload) for payload in payloads))
        assert len(set(indexes)) == len(indexes)
        observed = [await read(log, 0, len(payloads)) for log in logs.values()]
        assert observed[0] == observed[1] == observed[2]
        assert {entry.index: entry.payload for entry in observed[0]} == dict(zip(indexes, payloads, strict=True))


async def test_read_index_covers_appends_acknowledged_by_other_members(tmp_path: Path) -> None:
    async with raft_cluster(tmp_path) as logs:
        for number in range(20):
            writer, reader = NAMES[number % 3], NAMES[(number + 1) % 3]
            index = await logs[writer].append(b"%d" % number)
            assert await logs[reader].read_index() >= index


async def test_all_members_agree_on_one_leader(tmp_path: Path) -> None:
    async with raft_cluster(tmp_path) as logs:
        status = [log.status for log in logs.values()]
        assert len({each.leader for each in status}) == 1
        assert [name for name, log in logs.items() if log.status.is_leader] == [status[0].leader]


async def test_partitioned_leader_acknowledges_nothing_while_the_majority_continues(tmp_path: Path) -> None:
    network = InMemoryNetwork()
    async with raft_cluster(tmp_path, network) as logs:
        leader = next(name for name, log in logs.items() if log.status.is_leader)
        others = [name for name in NAMES if name != leader]
        network.cut_links = {pair for other in others for pair in ((leader, other), (other, leader))}
        lost = asyncio.create_task(logs[leader].append(b"lost"))
        await until(lambda: any(logs[name].status.is_leader for name in others))
        await until_usable(logs[others[0]])
        kept_index = await logs[others[0]].append(b"kept")
        with pytest.raises(LogUnavailable):
            await lost
        with pytest.raises(LogUnavailable):
            await logs[leader].read_index()
        network.cut_links = set()
        await until_usable(logs[leader])
        assert await read(logs[leader], 0, 1) == [Entry(kept_index, b"kept")]


@pytest.mark.parametrize("when", ["between operations", "during an operation on the leader"])
async def test_paused_machine_keeps_its_leader(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, when: str) -> None:
    """After each pause, every member has gone without messages for longer than the election timeout."""
    paused = 0.0

    def pause() -> int:
        nonlocal paused
        paused += 4.0
        return 0

    monkeypatch.setattr(clock, "monotonic", lambda: time.monotonic() + paused)
    use_clock(clock.monotonic)
    try:
        async with raft_cluster(tmp_path) as logs:
            before = logs["a"].status
            for number in range(5):
                if when == "between operations":
                    pause()
                else:
                    await logs[str(before.leader)]._call_on_raft_thread(lambda done: done(pause()))
                await asyncio.gather(*(log.append(b"%d" % number) for log in logs.values()))
                await asyncio.sleep(0.1)  # Leave time for an unwanted election.
            assert {(log.status.term, log.status.leader) for log in logs.values()} == {(before.term, before.leader)}
    finally:
        monkeypatch.undo()
        use_clock(clock.monotonic)


async def test_leader_transfers_leadership_and_writes_continue(tmp_path: Path) -> None:
    async with raft_cluster(tmp_path) as logs:
        leader = next(name for name, log in logs.items() if log.status.is_leader)
        await logs[leader].append(b"before")
        await until(lambda: logs[leader].status.commit == max(log.status.commit for log in logs.values()))
        await until(logs[leader].transfer_leadership)
        await until(lambda: any(log.status.is_leader for name, log in logs.items() if name != leader))
        await until_usable(logs[leader])
        await logs[leader].append(b"after")


async def test_any_member_can_move_leadership_to_any_member(tmp_path: Path) -> None:
    async with raft_cluster(tmp_path) as logs:
        for target in [*NAMES, *NAMES[::-1]]:
            async with asyncio.timeout(DEADLINE_SECONDS):
                await logs[NAMES[0]].move_leader(target)
                await until(lambda: logs[target].status.is_leader)  # noqa: B023
                await until_usable(logs[target])
                await logs[target].append(b"from the new leader")


async def test_restarted_member_catches_up(tmp_path: Path) -> None:
    network = InMemoryNetwork()
    async with raft_cluster(tmp_path, network) as logs:
        restarted = next(name for name, log in logs.items() if not log.status.is_leader)
        running = next(name for name in NAMES if name != restarted)
        await logs[restarted].close()
        for number in range(200):
            await logs[running].append(b"%d" % number * 500)
        logs[restarted] = open_member(tmp_path, network, restarted)
        await until_usable(logs[restarted])
        assert len(await read(logs[restarted], 0, 200)) == 200


async def test_uncommitted_entry_stays_uncommitted_after_compaction_and_restart(tmp_path: Path) -> None:
    """The committed entries fill whole segments, so compaction could leave only the uncommitted entry."""
    network = InMemoryNetwork()
    async with raft_cluster(tmp_path, network) as logs:
        (old,) = (name for name in NAMES if logs[name].status.is_leader)
        committed = await logs[old].append(bytes(SEGMENT_BYTES))
        network.cut_links = {pair for other in NAMES for pair in ((old, other), (other, old))}
        await append_without_quorum(logs[old])
        storage = logs[old]._node.core.storage
        assert storage.last_index > committed
        await logs[old].compact(committed)
        await logs[old].close()
        logs[old] = open_member(tmp_path, network, old, applied=committed)
        assert logs[old].status.commit == committed
        other, voter = (logs[name] for name in NAMES if name != old)
        await elect_new_leader(other, voter)
        kept_index = await other.append(b"kept")
        network.cut_links = set()
        await until_usable(logs[old])
        assert await read(logs[old], committed, 1) == [Entry(kept_index, b"kept")]


async def test_status_reports_a_term_only_after_it_is_persisted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with raft_cluster(tmp_path) as logs:
        follower = next(log for log in logs.values() if not log.status.is_leader)
        hard_state, save_vote = follower._node.core.storage._hard_state, HardState.save_vote
        observed: list[tuple[int, int]] = []

        def record_terms(self: HardState, term: int, voted_for: str | None) -> None:
            if self is hard_state:
                observed.append((follower.status.term, term))
            save_vote(self, term, voted_for)

        monkeypatch.setattr(HardState, "save_vote", record_terms)
        await until(next(log for log in logs.values() if log.status.is_leader).transfer_leadership)
        await until(lambda: bool(observed) and follower.status.term == observed[0][1])
        assert observed[0][0] < observed[0][1]


async def test_log_that_ends_before_the_applied_index_is_rejected(tmp_path: Path) -> None:
    log = open_member(tmp_path, InMemoryNetwork(), "a", ("a",))
    await until_usable(log)
    index = await log.append(b"x")
    await log.close()
    with pytest.raises(StateRejected, match=r"has applied entry .* ends at entry"):
        open_member(tmp_path, InMemoryNetwork(), "a", ("a",), applied=index + 100)


async def test_raft_thread_failure_fails_appends_and_readers(tmp_path: Path) -> None:
    log = open_member(tmp_path, InMemoryNetwork(), "a", ("a",))
    await until_usable(log)
    await log.append(b"x")
    (tmp_path / "a" / "hardstate").unlink()
    (tmp_path / "a").chmod(0o500)
    log._node.core.storage.wal.fail("the disk is gone")
    with pytest.raises(LogUnavailable):
        await log.append(b"y")
    await until(lambda: log._failure is not None)
    with pytest.raises(LogUnavailable, match="the disk is gone"):
        await anext(log.entries(log.status.commit))
    await log.close()
    (tmp_path / "a").chmod(0o700)


async def test_pending_and_later_calls_report_why_the_raft_thread_stopped(tmp_path: Path) -> None:
    network = InMemoryNetwork()
    async with raft_cluster(tmp_path, network) as logs:
        (leader,) = (log for log in logs.values() if log.status.is_leader)
        network.cut_links = {(sender, receiver) for sender in NAMES for receiver in NAMES}

        def fail_to_save_the_term() -> None:
            raise LogUnavailable("No space left on device")

        pending = [asyncio.create_task(call) for call in (leader.append(b"x"), leader.wait_snapshot_needed())]
        await asyncio.sleep(0)  # Both calls start before the failure.
        with leader._operations_lock:
            leader._operations.append(fail_to_save_the_term)

        errors = await asyncio.gather(*pending, return_exceptions=True)
        later_errors = await asyncio.gather(leader.append(b"y"), leader.read_index(), return_exceptions=True)
        assert {str(error) for error in (*errors, *later_errors)} == {"No space left on device"}


class GatedExecutor(ThreadPoolExecutor):
    """An executor that runs each job but withholds its result until the test releases it."""

    def __init__(self) -> None:
        super().__init__(max_workers=2)
        self.ran = threading.Event()
        self.release = threading.Event()

    def submit(self, work: Any, /, *arguments: Any, **options: Any) -> Future[Any]:
        def run() -> Any:
            try:
                return work(*arguments, **options)
            finally:
                self.ran.set()
                self.release.wait(DEADLINE_SECONDS)

        return super().submit(run)


async def test_entry_truncated_during_a_disk_read_is_not_returned(tmp_path: Path) -> None:
    """A reader loads a former leader's uncommitted entry, which is replaced and committed before the reader resumes."""
    network = InMemoryNetwork()
    async with raft_cluster(tmp_path, network) as logs:
        (old,) = (name for name in NAMES if logs[name].status.is_leader)
        others = [name for name in NAMES if name != old]
        network.cut_links = {pair for other in others for pair in ((old, other), (other, old))}
        await append_without_quorum(logs[old])
        await logs[old].close()
        logs[old] = open_member(tmp_path, network, old)
        executor = GatedExecutor()
        asyncio.get_running_loop().set_default_executor(executor)
        reading = asyncio.create_task(read(logs[old], 0, 1))
        await until(executor.ran.is_set)
        await elect_new_leader(logs[others[0]], logs[others[1]])
        kept_index = await logs[others[0]].append(b"kept")
        network.cut_links = set()
        await until(lambda: logs[old]._commit >= kept_index)
        executor.release.set()
        assert [entry.payload for entry in await reading] == [b"kept"]
