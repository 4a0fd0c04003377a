"""Tests that a member of a three-node Raft cluster catches up from a snapshot once the log has been compacted."""

import asyncio
import itertools
import shutil
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, closing
from pathlib import Path
from typing import cast
from unittest.mock import AsyncMock, Mock

import pytest

from chaos.harness.founding import initial_voter, voting_membership
from consensus.db import files
from consensus.db.snapshot import VerifiedSnapshot
from consensus.errors import LogUnavailable
from consensus.log.port import Entry, SnapshotTarget
from consensus.model.members import Member, Membership
from consensus.proposer import Proposer
from consensus.raft import engine
from consensus.raft.engine import RaftLog
from consensus.raft.identity import RaftIdentity
from consensus.replica import Replica
from consensus.snapshots import sync
from consensus.snapshots.sync import SnapshotSync
from consensus.state.commands.base import ResultStatus
from consensus.state.machine import StateMachine
from consensus.transport.grpc import DeferredHandlers, GrpcTransport
from consensus.transport.handshake import MemberIds
from tests.support.consensus.commands import record
from tests.support.raft.relay import TcpRelay
from tests.support.raft.transports import CLUSTER_ID, SLOW_HEARTBEAT_SECONDS, credentials_of
from tests.support.waiting import until

NAMES = ("a", "b", "c")
DEADLINE_SECONDS = 60.0
_incarnations = itertools.count(1)


class Members:
    """A cluster of named replicas. Each has its own directory, and a relay that keeps its address across restarts."""

    def __init__(self, directory: Path, relays: dict[str, TcpRelay]) -> None:
        self.directory = directory
        self.wiped: set[str] = set()  # These come back with a new id, as real members do.
        self.relays = relays
        self.replicas: dict[str, Replica] = {}
        self._stacks: dict[str, AsyncExitStack] = {}

    async def start(self, name: str) -> None:
        async with AsyncExitStack() as stack:
            self.replicas[name] = await stack.enter_async_context(self._replica(name))
            self._stacks[name] = stack.pop_all()

    async def stop(self, name: str) -> None:
        del self.replicas[name]
        await self._stacks.pop(name).aclose()

    @asynccontextmanager
    async def _replica(self, name: str) -> AsyncIterator[Replica]:
        handlers = DeferredHandlers()
        peers = {other: relay.address for other, relay in self.relays.items() if other != name}
        transport = GrpcTransport(
            name,
            "127.0.0.1:0",
            peers,
            CLUSTER_ID,
            credentials_of(name),
            incarnation=next(_incarnations),
            heartbeat_seconds=SLOW_HEARTBEAT_SECONDS,
            handlers=[handlers],
        )
        self.relays[name].target = transport.address
        directory = self.directory / name
        state = StateMachine.open(directory / "state", CLUSTER_ID)
        is_founder = name not in self.wiped
        member = initial_voter(name) if is_founder else Member(name, f"new-{name}")
        log = RaftLog.open(
            directory / "wal",
            local_name=name,
            peers=tuple(peers),
            transport=transport,
            applied=state.applied,
            identity=RaftIdentity(member),
            membership=state.membership() or (voting_membership(self.relays) if is_founder else None),
            segment_bytes=16384,
        )
        snapshot_sync = SnapshotSync.open(log, directory / "snapshots", CLUSTER_ID, transport.channel)
        handlers.add(snapshot_sync.service().handler())
        try:
            async with Replica.open(
                log, state, keep_bytes=16384, checkpoint_seconds=0.2, snapshot_sync=snapshot_sync
            ) as replica:
                yield replica
        finally:
            await log.close()
            snapshot_sync.close()
            state.close()

    async def wait_caught_up(self, *names: str) -> None:
        """Wait until the named members have applied every write acknowledged so far."""
        async with asyncio.timeout(DEADLINE_SECONDS):
            for name in names:
                while True:
                    try:
                        await self.replicas[name].wait_applied(await self.replicas[name].read_index())
                        break
                    except LogUnavailable:
                        await asyncio.sleep(0.05)

    async def hashes(self) -> set[str]:
        """Stop all members, and return the set of their state hashes."""
        for name in list(self.replicas):
            await self.stop(name)
        found = set()
        for name in NAMES:
            state = StateMachine.open(self.directory / name / "state", CLUSTER_ID)
            found.add(state.hash())
            state.close()
        return found


@pytest.fixture
async def members(tmp_path: Path) -> AsyncIterator[Members]:
    async with AsyncExitStack() as stack:
        relays = {name: stack.enter_context(TcpRelay()) for name in NAMES}
        members = Members(tmp_path, relays)
        try:
            for name in NAMES:
                await members.start(name)
            await members.wait_caught_up(*NAMES)
            yield members
        finally:
            for name in list(members.replicas):
                await members.stop(name)


async def fill(members: Members, name: str, start: int, count: int) -> None:
    proposer = Proposer(members.replicas[name], "test", deadline_seconds=DEADLINE_SECONDS)
    for begin in range(start, start + count, 50):
        results = await asyncio.gather(*(proposer.propose(record(number)) for number in range(begin, begin + 50)))
        assert {result.status for result in results} == {ResultStatus.DONE}


async def wait_for_compaction(members: Members, *names: str) -> None:
    await until(lambda: all(members.replicas[name].status.first_index > 100 for name in names))


@pytest.mark.e2e
async def test_all_members_reach_the_same_state(members: Members) -> None:
    await fill(members, "a", 0, 100)
    await fill(members, "b", 100, 100)
    await members.wait_caught_up(*NAMES)
    assert len(await members.hashes()) == 1


@pytest.mark.e2e
@pytest.mark.parametrize("wiped", [False, pytest.param(True, marks=pytest.mark.slow)], ids=["data kept", "data wiped"])
async def test_member_behind_the_compacted_log_installs_a_snapshot(members: Members, wiped: bool) -> None:
    await fill(members, "a", 0, 50)
    await members.wait_caught_up(*NAMES)
    await members.stop("c")
    if wiped:
        shutil.rmtree(members.directory / "c")
        members.wiped.add("c")
    await fill(members, "a", 50, 600)
    await wait_for_compaction(members, "a", "b")
    await members.start("c")
    await members.wait_caught_up("c")
    await wait_for_compaction(members, "c")
    await fill(members, "c", 650, 50)
    await members.wait_caught_up(*NAMES)
    await members.stop("c")
    await members.start("c")  # The member must also restart from the installed snapshot.
    await members.wait_caught_up(*NAMES)
    assert len(await members.hashes()) == 1


class Downloads:
    """Counts the snapshots that members fetch, and delays their installation while `may_install` is clear."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.count = 0
        self.may_install = asyncio.Event()
        fetch = SnapshotSync.fetch_when_needed

        async def fetch_and_wait(snapshot_sync: SnapshotSync, after: Callable[[], int]) -> VerifiedSnapshot:
            snapshot = await fetch(snapshot_sync, after)
            self.count += 1
            await self.may_install.wait()
            return snapshot

        monkeypatch.setattr(SnapshotSync, "fetch_when_needed", fetch_and_wait)


async def write_until_compacted(members: Members) -> None:
    """Write until members a and b have compacted every entry that exists now."""
    replicas = members.replicas
    last_index = replicas["a"].applied + 1
    async with asyncio.timeout(DEADLINE_SECONDS):
        while min(replicas[name].status.first_index for name in "ab") <= last_index:
            await fill(members, "a", replicas["a"].applied, 50)


async def restart_behind_the_log(members: Members) -> None:
    await members.stop("c")
    await write_until_compacted(members)
    await members.start("c")


@pytest.mark.slow
async def test_leader_retains_the_entries_written_during_a_snapshot_transfer(
    members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    downloads = Downloads(monkeypatch)
    await restart_behind_the_log(members)
    await until(lambda: downloads.count)
    await fill(members, "a", 10_000, 800)
    downloads.may_install.set()
    await members.wait_caught_up("c")
    assert downloads.count == 1
    await write_until_compacted(members)


@pytest.mark.e2e
async def test_stalled_snapshot_transfer_does_not_stop_compaction(
    members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(engine, "CATCH_UP_BYTES", 16384)
    downloads = Downloads(monkeypatch)
    await restart_behind_the_log(members)
    await until(lambda: downloads.count)
    await write_until_compacted(members)
    downloads.may_install.set()
    await members.wait_caught_up(*NAMES)
    assert len(await members.hashes()) == 1


@pytest.mark.e2e
async def test_stored_snapshot_that_is_older_than_the_log_is_not_sent(
    members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    downloads = Downloads(monkeypatch)
    await restart_behind_the_log(members)
    await until(lambda: downloads.count)
    await members.stop("c")  # The leader now stores a snapshot that is newer than the state of c.
    shutil.rmtree(members.directory / "c" / "snapshots")
    await write_until_compacted(members)
    downloads.may_install.set()
    await members.start("c")
    await members.wait_caught_up("c")
    assert downloads.count == 2


class _TermOnlyLog:
    """A fake log that implements only `term_at`."""

    async def term_at(self, _: int) -> int:
        return 1


async def test_snapshot_is_fetched_from_another_member_if_the_first_is_down(
    members: Members, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Log:
        async def wait_snapshot_needed(self) -> str:
            return next(senders)

    monkeypatch.setattr(sync, "STALL_SECONDS", 0.5)
    senders = itertools.chain(["c"], itertools.repeat("a"))
    await fill(members, "a", 0, 50)
    await members.stop("c")
    peers = {name: members.relays[name].address for name in "ac"}
    transport = GrpcTransport("b", "127.0.0.1:0", peers, CLUSTER_ID, credentials_of("b"), incarnation=1)
    snapshot_sync = SnapshotSync.open(cast(SnapshotTarget, Log()), tmp_path / "new", CLUSTER_ID, transport.channel)
    try:
        async with asyncio.timeout(DEADLINE_SECONDS):
            assert (await snapshot_sync.fetch_when_needed(lambda: 0)).metadata.applied > 50
    finally:
        snapshot_sync.close()
        transport.close()


async def test_requests_during_a_snapshot_do_not_trigger_another(tmp_path: Path) -> None:
    state = StateMachine.open(tmp_path / "state", CLUSTER_ID)
    snapshot_sync = SnapshotSync.open(
        cast(SnapshotTarget, _TermOnlyLog()), tmp_path / "snapshots", CLUSTER_ID, pytest.fail
    )
    steps = 0

    async def request_then_run(step: Callable[[], object]) -> object:
        nonlocal steps
        steps += 1
        snapshot_sync._on_needed(0)
        return step()

    task = asyncio.create_task(snapshot_sync.take_on_demand(state, request_then_run))
    snapshot_sync._on_needed(0)
    await until(lambda: snapshot_sync._store.newest is not None)
    taken_after = steps
    await asyncio.sleep(0.1)
    assert steps == taken_after
    async with asyncio.timeout(DEADLINE_SECONDS):
        while steps == taken_after:
            snapshot_sync._on_needed(0)
            await asyncio.sleep(0.01)
    task.cancel()
    await asyncio.wait([task])
    snapshot_sync.close()
    state.close()


async def test_snapshot_of_another_cluster_with_the_same_certificates_is_not_installed(tmp_path: Path) -> None:
    with closing(StateMachine.open(tmp_path / "state", CLUSTER_ID)) as state:
        state.apply([Entry(2, Membership("other", 1, ()).encode(), is_membership=True)])
        state.checkpoint()
    snapshot = Mock(path=files.current(tmp_path / "state"))
    log = AsyncMock()
    own_ids = MemberIds("member", "own")
    snapshot_sync = SnapshotSync.open(log, tmp_path / "snapshots", CLUSTER_ID, pytest.fail, own_ids=lambda: own_ids)

    with closing(snapshot_sync):
        await snapshot_sync.install(snapshot, AsyncMock())
    assert not log.mock_calls
