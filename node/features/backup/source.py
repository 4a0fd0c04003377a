"""The access to a running node and its peers that a backup needs. It works in any process on the node's machine."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, closing
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from consensus.model.names import Digest, StoreId
from consensus.state.view import StateReader
from node.cluster.client import ClusterClient
from node.cluster.local import LocalMember
from node.cluster.membership import open_member_view
from node.config.schema import Config
from node.features.backup.streams import CHUNK_BYTES, BackupError, Chunks, DamagedContent
from node.metadata.rpc import MetadataClient
from node.resources.keys import KeyFiles, KeyReply, KeyRequest, fetch_key, id_of
from node.runtime.alarm import read_alarm
from node.runtime.identity import NodeIdentity
from node.runtime.launch import METADATA_SOCKET
from node.storage.base import NodeStore
from node.storage.factory import open_store
from node.supervisor.resources import runtime_directory
from replication.peers.directory import PeerError
from replication.placement.scan import is_denied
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
    _remote: list[StoreId] = field(default_factory=list)

    async def find_stores(self) -> None:
        """Find the stores of the members that are reachable now."""
        if peers := self.peers:
            found = await asyncio.gather(*map(peers.store_of, self.cluster.others), return_exceptions=True)
            stores = {StoreId(each) for each in found if isinstance(each, str)} - {self.store.store_id}
            self._remote = sorted(stores, key=peers.rtt_seconds)

    def copies(self, digest: Digest, size_bytes: int) -> Iterator[Chunks]:
        """Yield an unverified stream from each store, which raises DamagedContent if the store cannot supply the blob.

        Stores that are not recorded as having the blob come last, because they can only have a cached copy.
        """
        recorded = self.state.read(lambda txn: txn.blob_locations(digest))
        for store in (self.store.store_id, *sorted(self._remote, key=lambda store: store not in recorded)):
            yield self._read(store, digest, size_bytes)

    def is_denied(self, digest: Digest, regions: set[str]) -> bool:
        """Return whether the current rules deny a blob in any of the regions."""
        return self.state.read(lambda txn: any(is_denied(txn, region, digest) for region in regions))

    async def key(self, key_id: str) -> bytes | None:
        """Return a secret key from this node or another member, or None if no reachable member has it."""
        if key := KeyFiles(self.config).load(key_id):
            return key
        replies = await self.cluster.call_others(fetch_key, KeyRequest(key_id=key_id))
        return next((each.key for each in replies if isinstance(each, KeyReply) and id_of(each.key) == key_id), None)

    async def _read(self, store: StoreId, digest: Digest, size_bytes: int) -> Chunks:
        try:
            if self.peers and store != self.store.store_id:
                async with self.peers.stream_blob(store, digest, 0, size_bytes) as stream:
                    async for chunk in stream.chunks:
                        yield chunk
            elif size_bytes:
                with closing(await self.store.open(digest)) as reader:
                    step = CHUNK_BYTES if self.store.stores_locally else self.config.s3.part_bytes
                    for offset in range(0, size_bytes, step):
                        yield await reader.read(offset, step)
        except (StoreError, PeerError) as error:
            raise DamagedContent(str(error)) from error


@asynccontextmanager
async def open_source(config: Config) -> AsyncIterator[BackupSource]:
    """Connect to the configured node, and wait until its state has every write that was acknowledged before.

    Raises:
        BackupError: the node is not running, or has halted.
        LogUnavailable: the cluster has no quorum.
        StoreError, OSError: the node's store or certificates cannot be opened.
    """
    identity, socket = NodeIdentity.load(config.data), runtime_directory(config) / METADATA_SOCKET
    if identity is None or not socket.exists():
        raise BackupError(f"no node is running in {config.data}: start it, or give its file with --config")
    if alarm := read_alarm(config.data):
        raise BackupError(alarm.message)
    async with AsyncExitStack() as stack:
        metadata = MetadataClient(socket)
        stack.push_async_callback(metadata.close)
        await metadata.sync()
        store, others, peers = await open_store(config, identity, stack), open_member_view(config, stack), None
        if config.cluster.members:
            from node.cluster.peer_client import create_peer_client  # Only cluster members load the peer client.

            peers = create_peer_client(config, others)
            stack.push_async_callback(peers.close)
        directory = config.data / "state"
        local = LocalMember(config.node.name, config.node.region, state=directory, blobs=store, replicator=None)
        state = stack.enter_context(closing(StateReader(directory)))
        yield BackupSource(config, state, store, ClusterClient(local, others, peers), peers)
