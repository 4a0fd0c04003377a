"""A member's repair of its database, from members that serve snapshots over real gRPC connections."""

from __future__ import annotations

import asyncio
import itertools
import os
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, asynccontextmanager, closing
from dataclasses import dataclass, field
from pathlib import Path

import grpc
import pytest

from consensus.db import snapshot
from consensus.db.damage import Damage, read_damage, report_damage
from consensus.errors import SnapshotDamaged
from consensus.raft.storage import REGULAR, RaftStorage
from consensus.snapshots.download import PartialSnapshot
from consensus.snapshots.service import SnapshotService
from consensus.snapshots.store import SnapshotStore
from consensus.state.machine import StateMachine
from consensus.system import disk
from consensus.system.tasks import in_background
from node.config.schema import ClusterConfig, Config, NodeConfig, StorageConfig
from node.metadata import repair, state_replacement
from node.metadata.repair import StateRepair
from node.metadata.state_health import state_outcome
from node.metadata.state_replacement import StateReplacement
from node.runtime.alarm import Alarm, raise_alarm, read_alarm, set_damage_alarm
from node.runtime.damaged_copies import MAX_COPIES, keep_copy, recent_copies
from node.runtime.launch import ProcessSpec
from tests.support.consensus import damage, states
from tests.support.consensus.states import CLUSTER
from tests.support.waiting import until

APPLIED = 20
LOGGED = 30
TERM = 2


@dataclass
class Members:
    """The damaged member "a", whose log is ahead of its state, and the healthy members "b" and "c"."""

    spec: ProcessSpec
    source: StateMachine
    store: SnapshotStore
    damaged_peers: set[str] = field(default_factory=set)

    @property
    def data(self) -> Path:
        return self.spec.config.data

    def take_snapshot(self, index: int, term: int = TERM) -> None:
        states.advance(self.source, index)
        states.take_snapshot(self.store, self.source, term=term)

    def reopen(self) -> tuple[int, int, int, int, str | None]:
        """Open the data as a start does. Return the applied index, the log's range, the term and the vote."""
        with closing(StateMachine.open(self.data / "state", CLUSTER)) as state:
            assert state.hash() == states.hash_at(state.applied)
            log = RaftStorage.open(self.data / "wal", state.applied)
            log.wal.close()
            return state.applied, log.first_index, log.last_index, log.getCurrentTerm(), log.getVotedForNodeId()

    @asynccontextmanager
    async def delayed_by(self, reason: str) -> AsyncIterator[None]:
        """Run a repair until its alarm has this reason, and check that the state is still the damaged one."""
        async with in_background(StateRepair(self.spec).run()):
            await until(lambda: (alarm := read_alarm(self.data)) and reason in alarm.reason)
            assert damage.database_in(self.data / "state").name == "db-1.sqlite"
            yield


def create_damaged_member(data: Path) -> ProcessSpec:
    with closing(StateMachine.open(data / "state", CLUSTER)) as state:
        states.advance(state, APPLIED)
    log = RaftStorage.open(data / "wal", 0)
    with closing(log.wal):
        log.setCurrentTerm(TERM, "b")
        for index in range(1, LOGGED + 1):
            log.add(REGULAR + states.entry(index).payload, index, TERM)
        log.flush()
    damage.zero_root_page(data / "state", "tags")
    report_damage(data / "state", Damage("a page is lost"))

    cluster = ClusterConfig(id=CLUSTER, members=("a=127.0.0.1:1", "b=127.0.0.1:2", "c=127.0.0.1:3"))
    node = NodeConfig(name="a", data_dir=str(data))
    config = Config(node=node, cluster=cluster, storage=StorageConfig(min_free_bytes=0))
    return ProcessSpec(
        name="metadata", config=config, runtime=str(data), incarnation="", started_ms=0, ready_descriptor=-1
    )


@pytest.fixture
def members(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Members]:
    monkeypatch.setattr(repair, "POLL_SECONDS", 0.01)
    monkeypatch.setattr(repair, "MIN_RETRY_SECONDS", 0.001)
    monkeypatch.setattr("node.metadata.state_replacement.NodeIdentity.from_config", lambda _: IdentityOfMember)
    with ExitStack() as stack:
        source = stack.enter_context(closing(StateMachine.open(tmp_path / "source", CLUSTER)))
        created = Members(create_damaged_member(tmp_path / "a"), source, SnapshotStore.open(tmp_path / "snapshots"))

        def serve(name: str) -> int:
            service = SnapshotService(created.store, CLUSTER, is_damaged=lambda: name in created.damaged_peers)
            server = grpc.server(stack.enter_context(ThreadPoolExecutor(4)), handlers=[service.handler()])
            port = server.add_insecure_port("127.0.0.1:0")
            server.start()
            stack.callback(lambda: server.stop(0).wait())
            return port

        ports = {name: serve(name) for name in ("b", "c")}
        monkeypatch.setattr(state_replacement, "read_credentials", lambda _: None)
        monkeypatch.setattr(
            state_replacement, "service_channel", lambda name, *_: grpc.insecure_channel(f"127.0.0.1:{ports[name]}")
        )
        yield created


class IdentityOfMember:
    cluster_id = CLUSTER


async def test_repair_keeps_the_log_the_vote_and_the_damaged_database(members: Members) -> None:
    damaged_bytes = damage.database_in(members.data / "state").read_bytes()
    members.take_snapshot(APPLIED)
    await StateRepair(members.spec).run()

    assert members.reopen() == (APPLIED, 1, LOGGED, TERM, "b")
    (copy,) = recent_copies(members.data)
    assert damage.database_in(copy).read_bytes() == damaged_bytes
    assert state_outcome(members.spec.config).state == "warning"


async def test_log_continues_from_a_snapshot_of_a_later_term_and_stores_that_term(members: Members) -> None:
    """With the old term stored, the member would ignore the leases that the leader grants."""
    members.take_snapshot(50, term=TERM + 1)
    await StateRepair(members.spec).run()
    assert members.reopen() == (50, 50, 50, TERM + 1, None)


async def test_state_never_goes_back_to_an_older_snapshot(members: Members, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("consensus.snapshots.sync.STALL_SECONDS", 0.05)
    members.take_snapshot(APPLIED - 1)
    async with members.delayed_by("no snapshot could be installed"):
        members.take_snapshot(APPLIED + 1)
        await until(lambda: read_damage(members.data / "state") is None)


async def test_repair_waits_for_a_healthy_majority(members: Members) -> None:
    members.take_snapshot(APPLIED)
    members.damaged_peers.add("c")
    async with members.delayed_by("only 1 of 3 voters are healthy, which is not a majority; c: its state is damaged"):
        members.damaged_peers.clear()
        await until(lambda: read_damage(members.data / "state") is None)


async def test_contained_damage_stops_the_server_only_if_it_can_be_repaired(members: Members) -> None:
    contained = Damage("a manifest", is_contained=True)
    assert await StateRepair(members.spec).must_stop(contained)
    members.damaged_peers.add("b")
    assert not await StateRepair(members.spec).must_stop(contained)
    assert await StateRepair(members.spec).must_stop(Damage("a page"))


async def test_disk_that_damages_every_download_ends_the_attempts(
    members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    def verify(incoming: PartialSnapshot, _: str) -> None:
        incoming.discard()
        raise SnapshotDamaged("a chunk has changed")

    monkeypatch.setattr(PartialSnapshot, "verify", verify)
    members.take_snapshot(APPLIED)
    async with members.delayed_by("5 downloaded snapshots were damaged too"):
        assert recent_copies(members.data) == []


async def test_repairs_are_limited_per_day_and_the_copies_in_number(members: Members) -> None:
    members.take_snapshot(APPLIED)
    earlier = [members.data / "damaged" / f"generation-{number}" for number in range(10, 10 + MAX_COPIES)]
    for copy in earlier:
        copy.mkdir(parents=True)
    async with members.delayed_by("it has needed 3 repairs within a day"):
        os.utime(earlier[0], (0, 0))
        await until(lambda: read_damage(members.data / "state") is None)
    assert {*(members.data / "damaged").iterdir()} == {*earlier[1:], members.data / "damaged" / "generation-1"}


class Crash(BaseException):
    """The process dies."""


@pytest.mark.e2e
async def test_repair_that_crashes_at_any_sync_can_be_repeated(
    members: Members, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    members.take_snapshot(50, term=TERM + 1)
    for crash_at in itertools.count():
        members.spec = create_damaged_member(tmp_path / f"a{crash_at}")
        path, metadata = states.snapshot_at(members.data, 40)
        syncs = itertools.count()

        def crash_if_due(_: object, syncs: Iterator[int] = syncs, crash_at: int = crash_at) -> None:
            if next(syncs) == crash_at:
                raise Crash

        with monkeypatch.context() as patch:
            patch.setattr(disk, "sync_directory", crash_if_due)
            patch.setattr(disk, "sync_file", crash_if_due)
            try:
                StateReplacement(members.spec).install(snapshot.VerifiedSnapshot(path, metadata))
                break
            except Crash:
                pass

        await asyncio.wait_for(StateRepair(members.spec).run(), 30)
        applied, first_index, last_index, _, _ = members.reopen()
        assert applied == first_index == last_index
        assert len(recent_copies(members.data)) == 1
    assert crash_at > 5


def test_repeated_copy_replaces_the_unfinished_one(members: Members) -> None:
    assert [keep_copy(members.data), keep_copy(members.data)] == 2 * recent_copies(members.data)


def test_repair_neither_replaces_nor_clears_another_alarm(tmp_path: Path) -> None:
    diverged = raise_alarm(tmp_path, "diverged", "the logs differ")
    set_damage_alarm(tmp_path, Alarm("damaged", "a page is lost"))
    set_damage_alarm(tmp_path, None)
    assert read_alarm(tmp_path) == diverged
