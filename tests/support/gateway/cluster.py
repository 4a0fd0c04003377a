"""Runs the nodes of a cluster inside the test process, each with real sockets, TLS, files, log and state.

The logs are not replicated. A test keeps the states equal by recording the same blobs on every node with
`ClusterNode.record_blob`.
"""

from __future__ import annotations

import asyncio
import shutil
import socket
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, cast

import httpx
import msgspec

from chaos.harness import oci
from chaos.harness.client import NO_TLS
from consensus.log.standalone import StandaloneLog
from consensus.model.members import Member, Membership, Role
from consensus.model.names import Digest, RepositoryName, StoreId
from consensus.model.parts import PartHasher
from consensus.proposer import Proposer
from consensus.replica import Replica
from consensus.state.commands.blobs import BlobDescriptor, RecordBlobs
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.machine import StateMachine
from consensus.state.read.cluster import MEMBERSHIP_KIND
from consensus.state.read.view import StateReader
from node.access import UNRESTRICTED, NoAuthentication
from node.api.node_health import Health
from node.api.oci.app import create_app
from node.api.oci.context import AccessControl
from node.config.schema import Config
from node.gateway.assembly import Gateway, GatewayInputs, assemble_gateway
from node.gateway.cluster_wiring import ClusterServices, connect
from node.gateway.peer_api import serve_peer_api
from node.health.table import HealthTable
from node.http.server import HttpServer
from node.management.services import Services
from node.metadata.consistency import StandaloneConsistency
from node.metadata.rpc import MetadataClient, serve_metadata
from node.metadata.service import MetadataService
from node.pki.credentials import MEMBER_FILE, TLS_DIRECTORY, TRUSTED_FILE
from node.registry.service import Registry
from node.replicator.process import run_replicator
from node.runtime.identity import NodeIdentity
from node.storage.filesystem import FilesystemStore
from node.storage.uploads import FilesystemUploads
from node.telemetry.records import RequestRecord
from replication.fetch.fetcher import Fetcher
from replication.peers.client import PeerClient
from tests.support.consensus.state_node import create_state
from tests.support.gateway.controllers import watching
from tests.support.gateway.node import CLUSTER_ID as STATE_CLUSTER_ID
from tests.support.gateway.node import RequestRecorder, gateway_spec, healthy, remember
from tests.support.membership.member_certificates import CLUSTER_ID, CertificateAuthority, CertificateFiles
from tests.support.waiting import TIMEOUT_SECONDS, until

REPOSITORY = "team/app"


class PeerRequestRecorder(RequestRecorder):
    """A request recorder that ignores inventory requests, which members send continuously."""

    def __call__(self, record: RequestRecord) -> None:
        if record.route == "inventory":
            self.started -= 1
        else:
            super().__call__(record)


def part_digests(content: bytes) -> bytes:
    hasher = PartHasher()
    hasher.update(content)
    return hasher.digests(len(content))


@dataclass
class ClusterNode:
    """One node of an in-process cluster."""

    name: str
    config: Config
    identity: NodeIdentity
    directory: Path
    proposer: Proposer
    state_reader: StateReader
    blobs: FilesystemStore
    services: ClusterServices
    registry: Registry
    fetcher: Fetcher
    metadata_server: AsyncExitStack  # The metadata server runs until this stack is closed.
    recorder: RequestRecorder = field(default_factory=RequestRecorder)
    peer_recorder: RequestRecorder = field(default_factory=PeerRequestRecorder)
    port: int = field(init=False)
    peer_server: HttpServer = field(init=False)
    management: Services = field(init=False)
    client: httpx.AsyncClient = field(init=False)
    health_table: HealthTable = field(init=False)

    async def record_blob(self, content: bytes, *stores: StoreId, parts: bytes | None = None) -> str:
        """Record in this node's state that the given stores have the blob, and return its digest.

        The part digests are computed from `content` unless `parts` is given. Pass `b""` to record no part digests.
        """
        digest = remember(content)
        digests = part_digests(content) if parts is None else parts
        await self.record_blob_fact(BlobDescriptor(Digest.parse(digest), len(content), digests), *stores)
        return digest

    async def record_blob_fact(self, fact: BlobDescriptor, *stores: StoreId, repository: str = REPOSITORY) -> None:
        for store in stores:
            await self.proposer.propose(RecordBlobs(RepositoryName(repository), store, (fact,)))

    async def push(self, content: bytes, repository: str = REPOSITORY) -> str:
        """Push a blob to this node and return its digest."""
        digest = remember(content)
        (await oci.send(self.client, oci.post_blob(repository, content, digest))).raise_for_status()
        return digest

    @property
    def store_id(self) -> StoreId:
        return self.identity.store_id

    async def has_blob(self, digest: str) -> bool:
        return self.blobs.contains(Digest.parse(digest))

    async def wait_for_blob(self, digest: str) -> bool:
        """Wait until the blob is stored here and no download is in progress, then return True."""
        await until(lambda: self._is_idle() and self.blobs.contains(Digest.parse(digest)))
        return True

    async def wait_for_downloads(self) -> None:
        """Wait until every transfer has ended and its files are gone."""
        await until(self._is_idle)

    def _is_idle(self) -> bool:
        # A transfer deletes its files first. It records its result and blocks corrupt sources only afterwards.
        return not self.download_count() and not self.fetcher.status.transfers

    def download_count(self) -> int:
        """Return the number of downloads that have files on disk."""
        return len(list((self.directory / "downloads").iterdir()))

    def prefer_sources(self, *stores: StoreId) -> None:
        """Make the fetcher treat these stores as the nearest sources, in the given order."""
        peers = cast(PeerClient, self.fetcher._source)
        peers.rtt_seconds = lambda store: stores.index(store) / 100 if store in stores else 1.0  # type: ignore[method-assign]

    async def stop_peer_api(self) -> None:
        """Stop the peer API, so that other nodes cannot reach this one. Requests in progress are aborted."""
        await self.peer_server.drain(0)


@dataclass
class MemberEndpoint:
    """The peer API socket and the certificate of a member, which need not be running."""

    name: str
    listener: socket.socket
    port: int
    files: CertificateFiles


@dataclass
class InProcessCluster:
    """The members of an in-process cluster and their certificate authority.

    `stores` has one subdirectory for each member name, which is created with an identity and an empty blob store. Tests
    may share it.
    """

    directory: Path
    authority: CertificateAuthority
    stores: Path
    endpoints: dict[str, MemberEndpoint] = field(default_factory=dict)
    sections: dict[str, Any] = field(default_factory=dict)
    # The region of each member. A member that is not listed is in a region named after itself.
    regions: dict[str, str] = field(default_factory=dict)

    def add(self, name: str) -> MemberEndpoint:
        listener = socket.create_server(("127.0.0.1", 0), backlog=256)
        endpoint = self.endpoints[name] = MemberEndpoint(
            name, listener, listener.getsockname()[1], self.authority.issue(name)
        )
        return endpoint

    def config(self, name: str) -> Config:
        members = [
            f"{endpoint.name}=127.0.0.1:{1 + position}/{endpoint.port}"
            for position, endpoint in enumerate(self.endpoints.values())
        ]
        cluster = {"id": CLUSTER_ID, "members": members}
        node = {"name": name, "region": self.regions.get(name, name), "data_dir": str(self.directory / name)}
        return msgspec.convert({"auth": {"mode": "none"}, **self.sections, "node": node, "cluster": cluster}, Config)

    def prepare_data_dir(self, name: str) -> Path:
        """Create the member's data directory, using the shared identity and blob store for its name."""
        data_dir = self.directory / name
        create_state(data_dir / "state", STATE_CLUSTER_ID)
        shared = self.stores / name
        if not shared.exists():
            shared.mkdir(parents=True)
            identity = NodeIdentity.load_or_create(shared)
            FilesystemStore.at(shared / "blobs", store_id=identity.store_id, min_free_bytes=0).close()
        shutil.copy(shared / "identity", data_dir / "identity")
        (data_dir / "blobs").symlink_to(shared / "blobs")

        files = self.endpoints[name].files
        (data_dir / TLS_DIRECTORY).mkdir()
        shutil.copy(files.ca, data_dir / TLS_DIRECTORY / TRUSTED_FILE)
        (data_dir / TLS_DIRECTORY / MEMBER_FILE).write_bytes(files.certificate.read_bytes() + files.key.read_bytes())
        return data_dir

    @asynccontextmanager
    async def run_node(self, name: str) -> AsyncIterator[ClusterNode]:
        """Run the node with this name for the duration of the block."""
        config = self.config(name)
        data_dir = self.prepare_data_dir(name)
        identity = NodeIdentity.load_or_create(data_dir)
        peer_api_descriptor = self.endpoints[name].listener.detach()
        spec = msgspec.structs.replace(
            gateway_spec(data_dir), config=config, incarnation="test", peer_api_descriptor=peer_api_descriptor
        )
        async with AsyncExitStack() as stack:
            log = StandaloneLog.open(data_dir / "wal")
            stack.push_async_callback(log.close)
            state = StateMachine.open(data_dir / "state", STATE_CLUSTER_ID)
            stack.callback(state.close)
            blobs = FilesystemStore.at(
                data_dir / "blobs", store_id=identity.store_id, min_free_bytes=config.storage.min_free_bytes
            )
            stack.callback(blobs.close)
            uploads = FilesystemUploads.open(data_dir / "uploads", blobs, incarnation="test")
            state_reader = StateReader(data_dir / "state")
            stack.callback(state_reader.close)
            replica = await stack.enter_async_context(Replica.open(log, state, region=config.node.region))
            proposer, metadata_service = Proposer(replica, name), MetadataService(replica)
            await replica.sync()
            metadata_server = await stack.enter_async_context(AsyncExitStack())
            await metadata_server.enter_async_context(serve_metadata(metadata_service, spec.metadata_socket))
            await metadata_server.enter_async_context(metadata_service.track_caught_up(lambda: None))
            fetcher = await stack.enter_async_context(run_replicator(spec, blobs))
            watch = await stack.enter_async_context(watching(replica, data_dir / "state"))
            services = await connect(spec, identity, blobs, stack)
            metadata = MetadataClient(spec.metadata_socket)
            stack.push_async_callback(metadata.close)
            inputs = GatewayInputs(
                launch=spec,
                identity=identity,
                health=Health(spec, metadata),
                state=state_reader,
                watch=watch,
                consistency=StandaloneConsistency(state_reader),
                proposer=proposer,
                blobs=blobs,
                uploads=uploads,
                cluster=services,
            )
            gateway = await assemble_gateway(inputs, stack)
            node = ClusterNode(
                name,
                config,
                identity,
                data_dir,
                proposer,
                state_reader,
                blobs,
                services,
                gateway.services.registry,
                fetcher,
                metadata_server,
            )
            node.management = replace(gateway.services, check_health=healthy)
            yield await stack.enter_async_context(_serve_http(gateway, node))


@asynccontextmanager
async def _serve_http(gateway: Gateway, region: ClusterNode) -> AsyncIterator[ClusterNode]:
    listener = socket.create_server(("127.0.0.1", 0), backlog=256)
    region.port = listener.getsockname()[1]
    region.health_table = gateway.inputs.health.table
    forwarder = region.services.upload_proxy
    app = create_app(
        region.registry,
        config=region.config,
        access_control=AccessControl(NoAuthentication(UNRESTRICTED)),
        observe=region.recorder,
        upload_proxy=forwarder,
    )
    server = HttpServer(app, region.config.limits, fast_path=app.fast_path)
    await server.start(listener)
    region.peer_server = await serve_peer_api(gateway, region.services, region.peer_recorder)
    try:
        base = f"http://127.0.0.1:{region.port}"
        async with httpx.AsyncClient(base_url=base, timeout=30, trust_env=False, verify=NO_TLS) as region.client:
            yield region
    finally:
        await region.peer_server.drain(0)
        await server.drain(0)


async def set_roles(nodes: Sequence[ClusterNode], **roles: Role) -> None:
    """Record the nodes and the names in `roles` as members, in each node's log. The default role is voter."""
    all_roles: dict[str, Role] = {node.name: "voter" for node in nodes}
    regions = {node.name: node.config.node.region for node in nodes}
    members = tuple(
        Member(name, name, regions.get(name, name)).with_role(role) for name, role in (all_roles | roles).items()
    )
    membership = Membership(CLUSTER_ID, 1, members)
    for node in nodes:
        await node.proposer.propose(WriteResources((ResourceWrite(MEMBERSHIP_KIND, "cluster", membership.encode()),)))


@asynccontextmanager
async def two_regions(cluster: InProcessCluster, *others: str) -> AsyncIterator[tuple[ClusterNode, ClusterNode]]:
    """Run the nodes `eu` and `us`. `others` are added as members but are not started."""
    for name in ("eu", "us", *others):
        if name not in cluster.endpoints:
            cluster.add(name)
    async with asyncio.timeout(TIMEOUT_SECONDS + 30), cluster.run_node("eu") as eu, cluster.run_node("us") as us:
        yield eu, us


@asynccontextmanager
async def first_region(cluster: InProcessCluster, *others: str) -> AsyncIterator[ClusterNode]:
    """Run only the node `eu`. `others` are added as members but are not started, so they send no requests."""
    for name in ("eu", *others):
        cluster.add(name)
    async with asyncio.timeout(TIMEOUT_SECONDS + 30), cluster.run_node("eu") as eu:
        yield eu


def peak_memory(*, reset: bool = False) -> int:
    """Return the peak resident memory of this process since the last reset, in bytes."""
    if reset:
        Path("/proc/self/clear_refs").write_text("5")
    status = dict(line.split(":", 1) for line in Path("/proc/self/status").read_text().splitlines())
    return int(status["VmHWM"].split()[0]) * 1024
