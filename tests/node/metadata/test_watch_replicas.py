"""No wake-up is lost across a change of leader, a snapshot or a restart of the metadata server.

Three members run Raft over gRPC, and each watch follows its metadata server over a Unix socket. The fallback timer and
the heartbeat are out of reach, so a lost wake-up fails the test.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from chaos.harness.founding import found_logs
from chaos.harness.ports import free_addresses
from consensus.proposer import Proposer
from consensus.replica import Replica
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.read.resources import list_resources
from node.config.schema import ClusterConfig, Config, ListenConfig, NodeConfig, WalConfig
from node.management.controllers import Controller, ControllerContext, create_context, run_controllers
from node.metadata import rpc, service, watch
from node.metadata.background_reads import background_reader
from node.metadata.process import open_replica
from node.metadata.progress import LeaderStatus, Progress
from node.metadata.rpc import MetadataClient, serve_metadata
from node.metadata.service import MetadataService
from node.metadata.watch import StateWatch
from node.pki.ca import CertificateAuthority
from node.runtime.identity import NodeIdentity
from node.runtime.launch import ProcessSpec
from tests.support.credentials import store_certificate
from tests.support.gateway.controllers import WATCH_INTERVAL_SECONDS, in_background
from tests.support.waiting import TIMEOUT_SECONDS, until

NAMES = ("a", "b", "c")
LOG_BYTES = 65536


class Member:
    """A metadata server that can be restarted, and the context of a maintenance process that outlives it."""

    def __init__(self, config: Config, stack: AsyncExitStack) -> None:
        self.name = config.node.name
        self.toys: list[str] = []  # As of the last wake-up of `follow_toys`.
        self._server = AsyncExitStack()
        self._spec = ProcessSpec(
            name="metadata", config=config, runtime=str(config.data), incarnation="", started_ms=0, ready_descriptor=-1
        )
        stack.push_async_callback(self.stop)

        client = MetadataClient(self._spec.metadata_socket)
        stack.push_async_callback(client.close)
        state_watch = StateWatch(client, config.data / "state", WATCH_INTERVAL_SECONDS)
        stack.push_async_callback(state_watch.aclose)
        self.context = create_context(
            config,
            read_local=stack.enter_context(background_reader(config.data / "state")),
            metadata=client,
            state_watch=state_watch,
            cluster=Mock(),
            kinds=Mock(),
            blobs=Mock(),
            uploads=Mock(),
            is_clock_in_sync=Mock(),
            started_ms=0,
        )

    async def open(self) -> None:
        """Start applying the log, without serving any process."""
        self.replica, engine = await self._server.enter_async_context(open_replica(self._spec))
        assert engine.member
        self.log = engine.member.log
        self.service = MetadataService(self.replica)

    async def serve(self) -> None:
        await self._server.enter_async_context(serve_metadata(self.service, self._spec.metadata_socket))

    async def start(self) -> None:
        await self.open()
        await self.serve()
        await self._server.enter_async_context(self.service.track_caught_up(lambda: None))

    async def stop(self) -> None:
        await self._server.aclose()

    async def write(self, name: str, kind: str = "Toy", spec: bytes = b"{}") -> None:
        proposer = Proposer(self.replica, "test", deadline_seconds=TIMEOUT_SECONDS)
        await proposer.propose(WriteResources((ResourceWrite(kind, name, spec),)))

    async def follow_toys(self) -> None:
        async for _ in self.context.watch("Toy"):
            self.toys = [toy.name for toy in await self.context.read_local(lambda txn: list_resources(txn, "Toy"))]

    async def until_watch_is_waiting(self) -> None:
        await until(lambda: self.service._progress_waiters)


def member_config(directory: Path, authority: CertificateAuthority, addresses: dict[str, str]) -> Config:
    name = directory.name
    store_certificate(directory / "data", authority.issue(name))

    return Config(
        node=NodeConfig(name=name, region=name, data_dir=str(directory / "data")),
        listen=ListenConfig(raft=addresses[name]),
        wal=WalConfig(segment_bytes=LOG_BYTES, retain_bytes=LOG_BYTES),
        cluster=ClusterConfig(
            id=authority.cluster_id,
            members=tuple(f"{member}={address}" for member, address in addresses.items()),
            role="voter",
        ),
    )


@pytest.fixture
async def members(
    tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[list[Member]]:
    """Three voters, starting with the leader."""
    monkeypatch.setattr(watch, "FALLBACK_SECONDS", 3600)
    for module in (service, rpc):
        monkeypatch.setattr(module, "HEARTBEAT_SECONDS", 3600)

    directory = tmp_path_factory.mktemp("watch")  # The path of a socket must be short.
    authority = CertificateAuthority.create()
    addresses = dict(zip(NAMES, free_addresses(len(NAMES)), strict=True))
    async with AsyncExitStack() as stack:
        cluster = [Member(member_config(directory / name, authority, addresses), stack) for name in NAMES]
        for member in cluster:
            NodeIdentity.from_config(member.context.config)
        found_logs({name: directory / name / "data/wal" for name in NAMES}, NAMES[0])
        for member in cluster:
            await member.start()
        await until(lambda: all(member.service.caught_up and member.log.status.voters == 3 for member in cluster))
        yield sorted(cluster, key=lambda member: not member.log.status.is_leader)


async def test_controller_follows_the_leader_and_misses_no_event(members: list[Member]) -> None:
    first, second, third = members
    running_on: set[str] = set()
    handled: set[str] = set()

    async def job(context: ControllerContext) -> None:
        running_on.add(context.config.node.name)
        try:
            async for batch in context.events("resource.applied"):
                handled.update(event.resource for event in batch.events)
        finally:
            running_on.remove(context.config.node.name)

    def runs_only_on_leader(*candidates: Member) -> bool:
        leaders = {member.name for member in candidates if member.log.status.is_leader}
        return len(leaders) == 1 and running_on == leaders

    async with AsyncExitStack() as stack:
        for member in members:
            await stack.enter_async_context(in_background(run_controllers([Controller("job", job)], member.context)))
        await until(lambda: runs_only_on_leader(*members))

        await asyncio.gather(first.log.move_leader(second.name), third.write("during-transfer"))
        await until(lambda: runs_only_on_leader(*members) and "Toy/during-transfer" in handled)

        await second.stop()
        await third.write("during-election")
        await until(lambda: runs_only_on_leader(first, third) and "Toy/during-election" in handled)
        await third.write("after-election")
        await until(lambda: "Toy/after-election" in handled)

        # A leader that loses its quorum applies no entry that could report the change.
        follower = third if first.log.status.is_leader else first
        await follower.stop()
        await until(lambda: not running_on)


async def test_change_that_arrives_in_a_snapshot_wakes(members: list[Member], monkeypatch: pytest.MonkeyPatch) -> None:
    leader, other, lagging = members
    install_state = Replica._install_state

    async def install_while_watch_waits(replica: Replica, snapshot: Any) -> Any:
        await lagging.until_watch_is_waiting()
        return await install_state(replica, snapshot)

    monkeypatch.setattr(Replica, "_install_state", install_while_watch_waits)
    async with in_background(lagging.follow_toys()):
        await lagging.until_watch_is_waiting()
        generation = lagging.replica.applied_state.generation
        await lagging.stop()

        await leader.write("in-snapshot")
        index = leader.replica.applied
        while min(leader.log.status.first_index, other.log.status.first_index) <= index:
            await leader.write("filler", "Filler", b'"%b"' % (b"x" * (LOG_BYTES // 4)))

        # Without `track_caught_up`, no change of the leadership is reported, so only the snapshot can end the wait.
        await lagging.open()
        await lagging.serve()
        await until(lambda: lagging.toys == ["in-snapshot"])
        assert lagging.replica.applied_state.generation > generation

        await leader.write("later")
        await until(lambda: lagging.toys == ["in-snapshot", "later"])


async def test_changes_during_and_after_a_restart_of_the_server_wake(members: list[Member]) -> None:
    leader, _, restarted = members
    async with in_background(restarted.follow_toys()):
        await restarted.until_watch_is_waiting()
        await restarted.stop()
        await until(lambda: not restarted.context.state_watch.leadership.caught_up)

        # The new server applies the change before the watch can reach it, and no entry follows.
        await leader.write("during")
        await restarted.open()
        await restarted.replica.wait_applied(leader.replica.applied)
        assert restarted.toys == []
        await restarted.serve()
        await until(lambda: restarted.toys == ["during"])

        await restarted.until_watch_is_waiting()
        await leader.write("later")
        await until(lambda: restarted.toys == ["during", "later"])


async def test_leadership_ends_when_the_server_stops_between_two_calls(
    members: list[Member], monkeypatch: pytest.MonkeyPatch
) -> None:
    leader = members[0]
    next_progress = leader.context.metadata.next_progress
    has_stopped = asyncio.Event()

    async def delay_second_call(seen: Progress | None, *, resources_only: bool) -> Progress:
        if seen:
            await has_stopped.wait()
        return await next_progress(seen, resources_only=resources_only)

    monkeypatch.setattr(leader.context.metadata, "next_progress", delay_second_call)
    async with in_background(leader.follow_toys()):
        await until(lambda: leader.context.state_watch.leadership.caught_up)
        await leader.stop()
        has_stopped.set()
        await until(lambda: leader.context.state_watch.leadership == LeaderStatus())
