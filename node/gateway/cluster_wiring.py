"""Construction of the services that connect a gateway to other nodes. Only cluster members import this module."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from node.api.oci.upload_proxy import UploadProxy
from node.cluster.client import ClusterClient
from node.cluster.inventory_db import advertised_locations, inventory_file
from node.cluster.membership import MemberView, open_member_view
from node.cluster.peer_client import create_peer_client
from node.cluster.this_member import ThisMember
from node.gateway.rc3_members import UpgradingMemberClient
from node.metadata.rpc import MetadataClient
from node.registry.durability.gate import DurabilityGate
from node.registry.integrity.table import CopyTable
from node.registry.policy import push_wait
from node.registry.remote.blobs import RemoteBlobs
from node.registry.remote.reachability import StoreReachability
from node.registry.service import RemoteRegions
from node.replicator.rpc import ReplicatorClient
from node.runtime.identity import NodeIdentity
from node.runtime.launch import CHECKED_COPIES_FILE, ProcessSpec
from node.storage.base import NodeStore
from node.storage.downloads import DOWNLOADS_DIRECTORY, FilesystemDownloads
from node.storage.upload_tail import UploadTails
from node.telemetry import metrics
from replication.copies.targets import Targets
from replication.copies.uploads import UploadCopier
from replication.fetch.passthrough import PassthroughManager
from replication.peers.client import PeerClient
from replication.peers.directory import PeerIdentity


@dataclass(frozen=True, slots=True)
class ClusterServices:
    """A gateway's clients for reaching other nodes, and the components behind its peer API."""

    peer_identity: PeerIdentity
    remote_blobs: RemoteBlobs
    remote: RemoteRegions
    upload_proxy: UploadProxy
    replicator: ReplicatorClient
    this_member: ThisMember
    cluster: ClusterClient
    members: MemberView
    upload_tails: UploadTails
    downloads: FilesystemDownloads


async def connect(
    launch: ProcessSpec,
    identity: NodeIdentity,
    blobs: NodeStore,
    stack: AsyncExitStack,
    *,
    metadata: MetadataClient | None = None,
) -> ClusterServices:
    """Create the cluster services. Neither the other nodes nor the replicator need to be running.

    Raises:
        StoreError, OSError: local storage cannot be opened.
    """
    config = launch.config
    downloads = await asyncio.to_thread(
        FilesystemDownloads, config.data / DOWNLOADS_DIRECTORY, blobs, incarnation=launch.incarnation
    )
    members = open_member_view(config, stack)
    peers = create_peer_client(config, members)
    stack.push_async_callback(peers.close)
    replicator = ReplicatorClient(launch.replicator_socket)
    stack.push_async_callback(replicator.close)

    remote_blobs = _remote_blobs(launch, peers, replicator, stack, blobs=blobs, downloads=downloads)
    peer_identity = PeerIdentity(
        config.node.name, identity.node_id, blobs.store_id, config.node.region, bool(config.bucket), config.cluster.id
    )
    this_member = ThisMember(
        config.node.name,
        config.node.region,
        state=config.data / "state",
        blobs=blobs,
        replicator=replicator,
        metadata=metadata,
    )
    cluster = ClusterClient(this_member, members, peers)

    marks = CopyTable(Path(launch.runtime, CHECKED_COPIES_FILE), launch.incarnation)
    stack.callback(marks.close)
    targets = Targets(UpgradingMemberClient(cluster, peers), marks)
    stack.push_async_callback(targets.close)
    copier = UploadCopier(targets, lambda name: this_member.read_blocking(lambda txn: push_wait(txn, name)))
    stack.push_async_callback(copier.close)

    return ClusterServices(
        peer_identity=peer_identity,
        remote_blobs=remote_blobs,
        remote=RemoteRegions(remote_blobs, DurabilityGate(this_member, targets, copier), copier),
        upload_proxy=UploadProxy(peers, identity.node_id),
        replicator=replicator,
        this_member=this_member,
        cluster=cluster,
        members=members,
        upload_tails=UploadTails(config.data / "uploads", blobs),
        downloads=downloads,
    )


def _remote_blobs(
    launch: ProcessSpec,
    peers: PeerClient,
    replicator: ReplicatorClient,
    stack: AsyncExitStack,
    *,
    blobs: NodeStore,
    downloads: FilesystemDownloads,
) -> RemoteBlobs:
    passthroughs = PassthroughManager(peers, observe=metrics.observe_transfer, acquire=replicator.acquire_bandwidth)
    stack.push_async_callback(passthroughs.close)
    cached_locations = partial(advertised_locations, inventory_file(launch.config, launch.incarnation))
    reachability = StoreReachability(peers)
    stack.push_async_callback(reachability.close)

    remote_blobs = RemoteBlobs(
        replicator, passthroughs, reachability, blobs=blobs, downloads=downloads, cached_locations=cached_locations
    )
    stack.push_async_callback(remote_blobs.close)
    return remote_blobs
