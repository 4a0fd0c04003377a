"""Members that run in the test process on one shared log, which a test can hold back.

Each member has its own data directory, its own store in memory and the real OCI API. Reads are always current.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from pathlib import Path

import httpx
import msgspec

from chaos.harness import oci
from consensus.model.members import Member, Membership
from consensus.model.names import StoreId
from consensus.proposer import Proposer
from consensus.replica import Replica
from consensus.state.commands.base import SYSTEM, Actor, Command, CommandResult
from consensus.state.commands.cluster import RaiseClusterVersion
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.read.cluster import MEMBERSHIP_KIND
from consensus.state.read.view import StateReader
from consensus.version import MAX_CLUSTER_VERSION
from node.access import UNRESTRICTED, NoAuthentication
from node.api.oci.app import create_app
from node.api.oci.context import AccessControl
from node.config.schema import Config, NodeConfig, StorageConfig
from node.registry.intents.holder import CommitRequest, commit_pending
from node.registry.service import Registry
from replication.peers.directory import PeerUnreachable
from replication.peers.messages import PeerRequest, PeerResponse
from tests.support.consensus.images import resource
from tests.support.gateway.node import remember
from tests.support.registries import make_registry, standalone_replica
from tests.support.storage.memory_store import MemoryStore

NAMES = ("eu", "us", "ap")

# It is set while a client's request runs, and in the tasks that the request waits for.
_request: ContextVar[oci.Request | None] = ContextVar("request", default=None)


class HeldLog:
    """A proposal channel that holds back each background command until the test or a waiting request releases it.

    `waiting_requests` lists the requests that have waited for the log. With `overtakes`, a request's command goes
    ahead of those that are held.
    """

    def __init__(self, replica: Replica) -> None:
        self.waiting_requests: list[oci.Request] = []
        self.overtakes: Callable[[Command], bool] = lambda _: False
        self.held: list[asyncio.Future[None]] = []
        self._replica = replica
        self.register = replica.register

    async def propose(
        self, proposer: int, sequence: int, acknowledged: int, command: Command, actor: Actor = SYSTEM
    ) -> CommandResult:
        request = _request.get()
        if request is None:
            self.held.append(asyncio.get_running_loop().create_future())
            await self.held[-1]
        else:
            if not any(request is waiting for waiting in self.waiting_requests):
                self.waiting_requests.append(request)
            if not self.overtakes(command):
                self.release()
                await asyncio.sleep(0)
        return await self._replica.propose(proposer, sequence, acknowledged, command, actor)

    def release(self) -> None:
        """Let the held commands into the log, in order."""
        for turn in self.held:
            if not turn.done():
                turn.set_result(None)
        self.held.clear()


@dataclass
class SharedLogMember:
    """One member. Calls from other members fail unless it is `reachable`, and hang while it is `frozen`."""

    registry: Registry
    blobs: MemoryStore
    client: httpx.AsyncClient
    reachable: bool = True
    frozen: bool = False

    async def send(self, request: oci.Request) -> httpx.Response:
        """Send a request as a client."""
        token = _request.set(request)
        try:
            return await oci.send(self.client, request)
        finally:
            _request.reset(token)

    async def upload(self, repository: str, content: bytes) -> str:
        """Upload a blob in two requests, and return its digest."""
        started = await self.send(oci.start_upload(repository))
        finished = await self.send(oci.finish_upload(started.headers["location"], remember(content), content))
        assert finished.status_code == 201, finished.text
        return remember(content)

    async def head(self, repository: str, digest: str) -> int:
        """Return the status of a HEAD request for a blob."""
        response = await self.send(oci.get_blob(repository, digest).as_head())
        return response.status_code


@dataclass
class SharedLogCluster:
    """The members by name. `direct` proposes commands that are never held back."""

    log: HeldLog
    direct: Proposer
    state: StateReader
    members: dict[str, SharedLogMember] = field(default_factory=dict)

    async def request(self, member: str, request: PeerRequest) -> PeerResponse:
        """Handle the one call that the members make to each other."""
        assert request.target == commit_pending.path
        assert request.body
        target = self.members[member]
        if not target.reachable:
            raise PeerUnreachable(f"{member}: connection refused")
        while target.frozen:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        body = msgspec.json.decode(request.body, type=CommitRequest)
        reply = await commit_pending.handler(target.registry.intents.holder, body)
        return PeerResponse(200, (), msgspec.json.encode(reply))

    async def set_membership(self, leaving: str = "") -> None:
        """Record the members. A standalone log has no membership entries, so this writes the resource itself."""
        members = tuple(Member(name, name, name, voter=True, leaving=name == leaving) for name in NAMES)
        spec = Membership("c" * 32, 1, members).encode()
        await self.direct.propose(WriteResources((ResourceWrite(MEMBERSHIP_KIND, "cluster", spec),)))


@asynccontextmanager
async def shared_log_cluster(directory: Path) -> AsyncIterator[SharedLogCluster]:
    """Run the members NAMES, each in the region of its name. `ap` and `us` have the same store."""
    async with AsyncExitStack() as stack:
        replica, state = await stack.enter_async_context(standalone_replica(directory))
        cluster = SharedLogCluster(HeldLog(replica), Proposer(replica, "direct"), state)
        await cluster.direct.propose(RaiseClusterVersion(MAX_CLUSTER_VERSION))
        await cluster.direct.propose(resource("ClusterSettings", "default", default_copies=1))
        await cluster.set_membership()

        shared_store = MemoryStore(StoreId("b" * 32))
        for name in NAMES:
            (directory / name).mkdir()
            node = NodeConfig(name=name, region=name, data_dir=str(directory / name))
            config = Config(node=node, storage=StorageConfig(min_free_bytes=0))
            blobs = MemoryStore(StoreId("a" * 32)) if name == "eu" else shared_store
            others = set(NAMES) - {name}
            registry = make_registry(cluster.log, state, config=config, blobs=blobs, others=others, peers=cluster)
            transport = httpx.ASGITransport(
                app=create_app(registry, config=config, access_control=AccessControl(NoAuthentication(UNRESTRICTED)))
            )
            client = await stack.enter_async_context(httpx.AsyncClient(transport=transport, base_url="http://registry"))
            cluster.members[name] = SharedLogMember(registry, blobs, client)
            stack.push_async_callback(registry.intents.close)

        try:
            yield cluster
        finally:
            cluster.log.release()
            _request.set(oci.Request("GET", "/", 200))  # The members' last commands are not held back.
