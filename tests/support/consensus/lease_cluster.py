"""An in-process cluster for lease tests.

Each node has its own log, state and lease service, and is reached over real gRPC streams through a relay.
"""

from __future__ import annotations

import itertools
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from chaos.harness.founding import found_logs, initial_voter, voting_membership
from consensus.leases.last_confirmed import LastConfirmedFile
from consensus.leases.service import LeaseService
from consensus.leases.shared_status import SHARED_STATUS_BYTES, LeaseStatus, LeaseStatusReader, LeaseStatusWriter
from consensus.model.members import Member
from consensus.proposer import Proposer
from consensus.raft.engine import RaftLog
from consensus.raft.identity import RaftIdentity, load_identity
from consensus.replica import Replica
from consensus.snapshots.sync import SnapshotSync
from consensus.state.commands.base import CommandResult
from consensus.state.machine import StateMachine
from consensus.system import clock
from consensus.transport.grpc import DeferredHandlers, GrpcTransport
from consensus.transport.inbound import PeerAuthenticator
from tests.support.consensus.commands import record
from tests.support.raft.engines import start_election
from tests.support.raft.relay import TcpRelay
from tests.support.raft.transports import CLUSTER_ID, SLOW_HEARTBEAT_SECONDS, credentials_of
from tests.support.waiting import until

NAMES = ("a", "b", "c")
DEADLINE_SECONDS = 40.0
BOOT = bytes(16)

_incarnations = itertools.count(1)


@dataclass
class LeaseNode:
    """One running instance of a member."""

    log: RaftLog
    replica: Replica
    leases: LeaseService
    memory: bytearray

    @property
    def status(self) -> LeaseStatus:
        shared = LeaseStatusReader(self.memory, BOOT).read()
        assert shared is not None
        return shared

    @property
    def has_lease(self) -> bool:
        """Whether the node holds a lease, according to the shared status that gateways read."""
        shared = LeaseStatusReader(self.memory, BOOT).read()
        return shared is not None and clock.boottime() < shared.lease_until

    async def propose(self, number: int) -> CommandResult:
        """Propose a command and wait until it is stable, as the metadata server does."""
        result = await Proposer(self.replica, "test", deadline_seconds=DEADLINE_SECONDS).propose(record(number))
        await self.leases.stable_at(result.index)
        return result


class SlowElectionTransport(GrpcTransport):
    """A transport that lengthens election timeouts, because a leader in a busy process can stall for a second."""

    def round_trip_seconds(self, peer: str) -> float | None:
        measured = super().round_trip_seconds(peer)
        return None if measured is None else max(measured, 0.2)


class LeaseCluster:
    """The nodes of a test cluster, indexed by name. All vote from the start, unless `bootstrap` names a founder."""

    def __init__(self, directory: Path, relays: dict[str, TcpRelay], bootstrap: str = "") -> None:
        self.bootstrap = bootstrap
        self.directory = directory
        self.relays = relays
        self.running: dict[str, LeaseNode] = {}
        self.memory = {name: bytearray(SHARED_STATUS_BYTES) for name in NAMES}
        self._stacks: dict[str, AsyncExitStack] = {}

    def __getitem__(self, name: str) -> LeaseNode:
        return self.running[name]

    @property
    def leader(self) -> str:
        (name,) = (name for name, node in self.running.items() if node.log.leader_proof is not None)
        return name

    @property
    def others(self) -> list[str]:
        return [name for name in self.running if name != self.leader]

    async def start(self, name: str) -> LeaseNode:
        async with AsyncExitStack() as stack:
            self.running[name] = await stack.enter_async_context(self._node(name))
            self._stacks[name] = stack.pop_all()
        return self.running[name]

    async def stop(self, name: str) -> None:
        del self.running[name]
        await self._stacks.pop(name).aclose()

    async def wait_for_leases(self, *names: str) -> None:
        await until(lambda: all(self[name].has_lease for name in names or self.running))

    @asynccontextmanager
    async def _node(self, name: str) -> AsyncIterator[LeaseNode]:
        handlers, incarnation = DeferredHandlers(), next(_incarnations)
        peers = {other: relay.address for other, relay in self.relays.items() if other != name}
        transport = SlowElectionTransport(
            name,
            "127.0.0.1:0",
            peers,
            CLUSTER_ID,
            credentials_of(name),
            incarnation=incarnation,
            heartbeat_seconds=SLOW_HEARTBEAT_SECONDS,
            handlers=[handlers],
        )
        self.relays[name].target = transport.address
        directory = self.directory / name
        state = StateMachine.open(directory / "state", CLUSTER_ID)
        membership = state.membership()
        if self.bootstrap:
            identity = RaftIdentity(Member(name, load_identity(directory / "wal").id))
        else:
            identity = RaftIdentity(initial_voter(name))
            membership = membership or voting_membership(NAMES)
        log = RaftLog.open(
            directory / "wal",
            local_name=name,
            peers=tuple(peers),
            transport=transport,
            applied=state.applied,
            membership=membership,
            identity=identity,
        )
        snapshot_sync = SnapshotSync.open(log, directory / "snapshots", CLUSTER_ID, transport.channel)
        handlers.add(snapshot_sync.service().handler())
        try:
            async with Replica.open(log, state, snapshot_sync=snapshot_sync) as replica:
                leases = LeaseService(
                    PeerAuthenticator(name, frozenset(peers), CLUSTER_ID),
                    incarnation,
                    replica=replica,
                    log=log,
                    status_writer=LeaseStatusWriter(self.memory[name], BOOT),
                    last_confirmed_file=LastConfirmedFile(directory / "last-confirmed", BOOT),
                    connect=transport.async_channel,
                    round_trips=transport.round_trip_seconds,
                )
                handlers.add(leases.handler())
                async with leases.running():
                    yield LeaseNode(log, replica, leases, self.memory[name])
        finally:
            await log.close()
            snapshot_sync.close()
            state.close()


@asynccontextmanager
async def nodes(directory: Path, bootstrap: str = "") -> AsyncIterator[LeaseCluster]:
    """Start all nodes and yield the cluster. No node holds a lease yet."""
    async with AsyncExitStack() as stack:
        cluster = LeaseCluster(directory, {name: stack.enter_context(TcpRelay()) for name in NAMES}, bootstrap)
        if bootstrap:
            found_logs({name: directory / name / "wal" for name in NAMES}, bootstrap)
        try:
            for name in NAMES:
                await cluster.start(name)
            logs = [node.log for node in cluster.running.values()]
            await until(
                lambda: all(log._transport.round_trip_seconds(peer) for log in logs for peer in log._node.core.peers)
            )
            start_election(logs[0])  # All links are up.
            yield cluster
        finally:
            for name in list(cluster.running):
                await cluster.stop(name)
