"""The access to a running node and its peers that a backup needs. It works in any process on the node's machine."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, closing
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from consensus.errors import LogUnavailable
from consensus.model.names import Digest, RepositoryName, StoreId
from consensus.state.read.view import StateReader
from node.access import ReadGrant, SystemCaller
from node.cluster.client import ClusterClient
from node.cluster.membership import open_member_view
from node.cluster.this_member import ThisMember
from node.config.schema import Config
from node.features.operations.backup.streams import CHUNK_BYTES, BackupError, Chunks, DamagedContent
from node.metadata.rpc import MetadataClient
from node.registry.checks import ContentChecks, ContentDestination, reader_of
from node.registry.purposes import Exemption, Purpose, Requester
from node.resources.keys import KeyFiles, KeyReply, KeyRequest, fetch_key, id_of
from node.runtime.alarm import read_alarm
from node.runtime.identity import STORE_REFUSAL_FILE, NodeIdentity
from node.runtime.launch import API_SOCKET, METADATA_SOCKET
from node.storage.base import NodeStore
from node.storage.factory import open_store
from node.supervisor.handles import runtime_directory
from node.telemetry.audit import Auditor, no_audit, open_auditor
from replication.peers.directory import PeerError
from replication.peers.messages import TransferCause, TransferReason
from replication.stores import StoreError

if TYPE_CHECKING:
    from replication.peers.client import PeerClient


@dataclass(slots=True)
class BackupSource:
    """The blobs and secret keys of a cluster. Reading them stores nothing on this node."""

    config: Config
    state: StateReader
    store: NodeStore
    cluster: ClusterClient
    peers: PeerClient | None = None
    audit: Auditor = no_audit
    _remote: list[StoreId] = field(default_factory=list)

    async def find_stores(self) -> None:
        """Find the stores of the members that are reachable now."""
        if not self.peers:
            return

        replies = await asyncio.gather(*map(self.peers.store_of, self.cluster.others), return_exceptions=True)
        stores = {StoreId(reply) for reply in replies if isinstance(reply, str)}
        self._remote = sorted(stores - {self.store.store_id}, key=self.peers.rtt_seconds)

    def copies(self, grant: ReadGrant, size_bytes: int) -> Iterator[Chunks]:
        """Yield an unverified stream from each store, which raises DamagedContent if the store cannot supply the blob.

        Stores that are not recorded as having the blob come last, because they can only have a cached copy.
        """
        recorded = self.state.read_blocking(lambda txn: txn.blob_locations(grant.digest))
        remote_stores = sorted(self._remote, key=lambda store: store not in recorded)
        for store in (self.store.store_id, *remote_stores):
            yield self._read(store, grant.digest, size_bytes)

    async def authorize(
        self, regions: Sequence[str], repository: RepositoryName, blob: Digest | None = None
    ) -> ReadGrant:
        """Authorize copying a repository, or one of its blobs, to a destination in any of `regions`.

        Only the repository gets an audit record.

        Raises:
            RegionDenied: the current rules deny one of the regions, or this node's, through which the blobs pass.
        """
        requester = Requester(Purpose.BACKUP, SystemCaller("backup"), self.audit)
        if blob:
            requester = requester.exempt(Exemption.RECORDED_BY_REQUEST)
        checks = ContentChecks(self.config.node.region, reader_of(self.state))
        first, *others = map(ContentDestination, regions)
        for other in others:
            await checks.authorize_read(requester, repository, blob=blob, destination=other, dry_run=True)
        return await checks.authorize_read(requester, repository, blob=blob, destination=first)

    async def key(self, key_id: str) -> bytes | None:
        """Return a secret key from this node or another member, or None if no reachable member has it."""
        if key := KeyFiles(self.config).load(key_id):
            return key

        for reply in await self.cluster.call_others(fetch_key, KeyRequest(key_id=key_id)):
            if isinstance(reply, KeyReply) and id_of(reply.key) == key_id:
                return reply.key
        return None

    async def _read(self, store: StoreId, digest: Digest, size_bytes: int) -> Chunks:
        try:
            if self.peers and store != self.store.store_id:
                reason = TransferReason(TransferCause.BACKUP)
                async with self.peers.stream_blob(store, digest, 0, size_bytes, reason) as stream:
                    async for chunk in stream.chunks:
                        yield chunk
            elif size_bytes:
                with closing(await self.store.open(digest)) as reader:
                    step = self.config.bucket.part_bytes if self.config.bucket else CHUNK_BYTES
                    for offset in range(0, size_bytes, step):
                        yield await reader.read(offset, step)
        except (StoreError, PeerError) as error:
            raise DamagedContent(str(error)) from error


@asynccontextmanager
async def open_source(config: Config) -> AsyncIterator[BackupSource]:
    """Connect to the configured node, and wait until its state has every write that was acknowledged before.

    Raises:
        BackupError: the node is not running, has halted, or refuses its store.
        LogUnavailable: the cluster has no quorum.
        StoreError, OSError: the node's store or certificates cannot be opened.
    """
    refusal = config.data / STORE_REFUSAL_FILE
    if refusal.exists():  # The node's log may be that of an empty cluster which was created by mistake.
        raise BackupError(refusal.read_text("utf-8"))

    identity = NodeIdentity.load(config.data)
    socket = runtime_directory(config) / METADATA_SOCKET
    if identity is None or not socket.exists():
        raise BackupError(f"no node is running in {config.data}: start it, or give its file with --config")
    if alarm := read_alarm(config.data):
        raise BackupError(alarm.message)

    async with AsyncExitStack() as stack:
        metadata = MetadataClient(socket)
        stack.push_async_callback(metadata.close)
        try:
            await metadata.sync()
        except LogUnavailable:
            if config.is_member or not await _gateway_confirms_state(config):
                raise

        store = await open_store(config, identity, stack)
        others = open_member_view(config, stack)
        peers = None
        if config.is_member:
            from node.cluster.peer_client import create_peer_client  # Only cluster members load the peer client.

            peers = create_peer_client(config, others)
            stack.push_async_callback(peers.close)

        directory = config.data / "state"
        this_member = ThisMember(config.node.name, config.node.region, state=directory, blobs=store, replicator=None)
        state = stack.enter_context(closing(StateReader(directory)))

        # Audit files that another user, such as root, creates would not be writable for the node.
        is_node_user = config.data.stat().st_uid == os.geteuid()
        audit = stack.enter_context(open_auditor(config, "backup")) if is_node_user else no_audit
        yield BackupSource(config, state, store, ClusterClient(this_member, others, peers), peers, audit)


async def _gateway_confirms_state(config: Config) -> bool:
    """Return whether the state of a standalone node has every acknowledged write.

    A full disk stops the metadata server. The gateways then still know whether it had replayed the log.
    """
    import httpx  # The processes of a node do not otherwise load it.

    transport = httpx.AsyncHTTPTransport(uds=str(runtime_directory(config) / API_SOCKET))
    headers = {"meridian-consistency": "linearizable"}
    try:
        async with httpx.AsyncClient(transport=transport, trust_env=False) as client:
            response = await client.get("http://localhost/api/v1/backup-schedules", headers=headers)
    except httpx.TransportError:
        return False
    return response.is_success
