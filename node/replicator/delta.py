"""Connects `replication.fetch.delta` to this node's state, store and peers."""

import asyncio
from collections.abc import Sequence
from functools import partial

from consensus.errors import ConsensusError
from consensus.model.names import Digest, StoreId
from consensus.system import sqlite
from node.metadata.background_reads import ReaderPool
from replication.fetch.delta import DeltaContext
from replication.fetch.ratelimit import BandwidthLimiter
from replication.fetch.sources import BlobRequest
from replication.peers.client import PeerClient
from replication.peers.delta_source import PeerDeltaSource
from replication.placement.bases import find_bases
from replication.stores import BlobStore, StoreFailed


def create_delta_context(
    region: str, readers: ReaderPool, peers: PeerClient, blobs: BlobStore, limiter: BandwidthLimiter
) -> DeltaContext:
    """Return the context with which the transfers from other regions reuse the blobs in `blobs`."""

    async def read_bases(request: BlobRequest) -> list[Digest]:
        try:
            return await asyncio.to_thread(readers.read_blocking, partial(find_bases, request))
        except (ConsensusError, sqlite.Error) as error:
            raise StoreFailed(f"cannot read the manifests of the repository: {error}") from error

    def choose_source(stores: Sequence[StoreId]) -> StoreId | None:
        nearest = min(stores, key=peers.rtt_seconds, default=None)
        return nearest if nearest and peers.region_of(nearest) != region else None

    return DeltaContext(PeerDeltaSource(peers), blobs, limiter, read_bases, choose_source)
