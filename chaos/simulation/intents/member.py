"""A simulated member: its gateways, the process of its controllers, and its calls to other members."""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import Context
from functools import partial
from pathlib import Path
from typing import Any, Protocol, cast

import msgspec

from chaos.simulation.intents.disk import SyncedDirectories
from chaos.simulation.intents.events import EventQueue, ProcessLoop, resolve
from chaos.simulation.intents.log import ModelLog, ModelReplica
from chaos.simulation.intents.store import SimulatedStore
from consensus.errors import LogError
from consensus.model.members import Member
from consensus.model.names import Digest
from consensus.proposer import Proposer
from node.cluster.client import ClusterClient
from node.cluster.this_member import ThisMember
from node.config.schema import Config, NodeConfig, StorageConfig
from node.errors import RegistryError
from node.features.placement.gc.erasure import BlobEraser
from node.features.placement.intents.controller import IntentController
from node.health.table import HealthTable
from node.metadata.lease_reads import LeaseReader
from node.registry.checks import ContentChecks, reader_of
from node.registry.intents import lookup, pending
from node.registry.intents.holder import CommitRequest, commit_pending
from node.registry.intents.parts import create_intents
from node.registry.service import Registry
from node.registry.upload_ids import UploadIds
from node.storage.base import NodeStore
from replication.peers.directory import PeerUnreachable
from replication.peers.messages import PeerRequest, PeerResponse
from replication.stores import StoreError

NAMES = ("a", "b", "c", "d")
FAILURES = (RegistryError, LogError, StoreError, PeerUnreachable)  # A request may fail with these.

_ROUND_SECONDS = 0.5
_TIMEOUT_SECONDS = 0.99 * lookup.OPTIONAL_SECONDS
_UNUSED: Any = None  # For the parts of a registry that only pulls of manifests and copies between regions use.


class MemberWorld(Protocol):
    """The parts of the simulated world that members, clients and faults use. `counts` has its statistics."""

    events: EventQueue
    log: ModelLog
    disk: SyncedDirectories
    members: dict[str, SimulatedMember]
    counts: Counter[str]


class Process:
    """One process of a member. It is the `PeerRequester` of its own calls.

    `unanswered_at` has the last time at which a call to each member failed. After a timeout it is infinite until a
    probe succeeds, because optional lookups may skip the member for that long.
    """

    def __init__(self, member: SimulatedMember, world: MemberWorld) -> None:
        self.member = member
        self.loop = ProcessLoop(member.name, world.events)
        self.proposer = Proposer(member.replica, member.name)
        self.unanswered_at: dict[str, float] = {}
        self._world = world
        self._tasks: dict[asyncio.Task[None], Callable[[], None]] = {}
        self._store: Any = member.store
        store = cast(NodeStore, member.store)
        this_member = ThisMember(member.name, member.name, state=member.replica.directory, blobs=store, replicator=None)
        self._cluster = ClusterClient(this_member, [name for name in NAMES if name != member.name], self)

    async def run[T](self, work: Callable[[], Awaitable[T]]) -> T:
        """Run `work` in this process, for a caller in another one. Raises PeerUnreachable if the process ends."""
        if self.loop.is_killed:
            raise PeerUnreachable("connection refused")
        result: asyncio.Future[T] = asyncio.get_running_loop().create_future()

        async def run_work() -> None:
            try:
                resolve(result, await work())
            except FAILURES as error:
                resolve(result, error)

        self.spawn(run_work, on_killed=lambda: resolve(result, PeerUnreachable("connection reset")))
        return await result

    def spawn(self, work: Callable[[], Any], on_killed: Callable[[], None] = lambda: None) -> None:
        """Start a task. Any exception from it ends the simulation."""
        task = self.loop.create_task(work(), context=Context())
        self._tasks[task] = on_killed
        task.add_done_callback(self._on_task_done)

    def kill(self) -> None:
        """End the process. Its callers get their errors in the order of their calls."""
        self.loop.kill()
        for on_killed in self._tasks.values():
            on_killed()
        self._tasks.clear()

    async def request(self, member: str, request: PeerRequest) -> PeerResponse:
        """Send the one call that members make to each other, and record whether it was answered."""
        assert isinstance(request.body, bytes)
        body = msgspec.json.decode(request.body, type=CommitRequest)
        events = self._world.events
        started_at = events.now
        self._world.counts["peer_calls"] += 1
        try:
            reply = await self._call(member, body)
        except FAILURES as error:
            self.unanswered_at[member] = max(events.now, self.unanswered_at.get(member, 0.0))
            raise PeerUnreachable(str(error)) from error
        except asyncio.CancelledError:
            if events.now - started_at >= _TIMEOUT_SECONDS:
                self.unanswered_at[member] = math.inf
            raise
        if not body.digests:
            self.unanswered_at[member] = events.now
        return PeerResponse(200, (), msgspec.json.encode(reply))

    async def _call(self, name: str, body: CommitRequest) -> object:
        events = self._world.events
        await asyncio.sleep(events.rng.uniform(0.01, 0.1))
        target = self._world.members.get(name)
        if target is None:
            raise PeerUnreachable("no such member")
        await asyncio.sleep(max(self.member.cut_off_until, target.cut_off_until) - events.now)

        gateway = events.rng.choice(target.gateways)
        reply = await gateway.run(partial(commit_pending.handler, gateway.registry.intents.holder, body))
        await asyncio.sleep(events.rng.uniform(0.01, 0.1))
        return reply

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        if not self.loop.is_killed:
            del self._tasks[task]
            task.result()


class Gateway(Process):
    """A gateway, which runs the production `Registry`."""

    def __init__(self, member: SimulatedMember, world: MemberWorld) -> None:
        super().__init__(member, world)
        replica = member.replica
        self.consistency = LeaseReader(replica.reader, replica.lease_status, replica.sync, stale_seconds=0)
        self.registry = Registry(
            views=replica.reader,
            watch=_UNUSED,
            proposer=self.proposer,
            blobs=self._store,
            uploads=self._store,
            upload_ids=UploadIds("1" * 32, b"s" * 32),
            config=member.config,
            health=HealthTable(),
            admission=_UNUSED,
            cluster=self._cluster,
            consistency=self.consistency,
        )


class Controllers(Process):
    """The process that runs the intent controller and garbage collection. As in production, it has no lease reads."""

    def __init__(self, member: SimulatedMember, world: MemberWorld) -> None:
        super().__init__(member, world)
        read = reader_of(member.replica.reader)
        checks = ContentChecks(member.name, read)
        self._intents = create_intents(member.config, self._store, self.proposer, self._cluster, checks)
        self._eraser = BlobEraser(member.config.data, self._store, self.proposer, read, self._intents.lookup)
        self.spawn(self._keep_intents)

    async def erase(self, digest: Digest) -> None:
        """Delete a blob from the member's store if no repository has it, in the steps of `BlobEraser.purge`."""
        release = partial(self._eraser.release, [digest])
        if await release() and await self.member.store.erase(digest, release):
            self._world.counts["erased_blobs"] += 1
            self._world.events.record("erased", self.member.name, digest.hex[:6])

    async def _keep_intents(self) -> None:
        controller = IntentController(self._intents.holder)
        while True:
            with suppress(*FAILURES):
                await controller.run_round()
            await asyncio.sleep(_ROUND_SECONDS)


class SimulatedMember:
    """A member with two gateways. Until `cut_off_until`, the calls between it and other members hang."""

    def __init__(self, member: Member, directory: Path, store: SimulatedStore, world: MemberWorld) -> None:
        self.name = member.name
        self.id = member.id
        self.store = store
        self.cut_off_until = 0.0
        self.replica = ModelReplica(member, directory / "state", world.log, world.events)
        self.records = directory / "data" / pending.DIRECTORY
        self.records.mkdir(parents=True)
        node = NodeConfig(name=member.name, region=member.region, data_dir=str(directory / "data"))
        self.config = Config(node=node, storage=StorageConfig(min_free_bytes=0))
        self._world = world
        self._is_closed = False
        self.gateways = [Gateway(self, world), Gateway(self, world)]
        self.controllers = Controllers(self, world)
        for gateway in self.gateways:
            gateway.spawn(gateway.proposer.open_session)

    def restart_killed_processes(self) -> None:
        """Start a new process for each one that has ended."""
        if self._is_closed:
            return
        for number, gateway in enumerate(self.gateways):
            if gateway.loop.is_killed:
                self.gateways[number] = Gateway(self, self._world)
        if self.controllers.loop.is_killed:
            self.controllers = Controllers(self, self._world)

    def kill(self) -> None:
        """End all processes."""
        for process in (*self.gateways, self.controllers):
            process.kill()

    def lose_power(self) -> None:
        """End all processes, and lose data that is not synced."""
        rng = self._world.events.rng
        self.kill()
        self.replica.lose_power(lost_entries=rng.choice((0, 5, 50)))
        self._world.counts["restored_records"] += self._world.disk.lose_power(self.records, rng)

    def close(self) -> None:
        """Stop the member for good."""
        self._is_closed = True
        self.kill()
        self.replica.close()
