"""Looks up what a fetch needs from the state when it runs: a blob's locations, residency and delta bases."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

from consensus.errors import ConsensusError
from consensus.model.names import Digest, StoreId
from consensus.state.read.gc_queries import unlinked_and_unknown_blobs
from consensus.system import sqlite
from node.metadata.background_reads import ReaderPool
from node.storage.purge_markers import was_purged
from replication.fetch.delta import DeltaContext
from replication.fetch.ratelimit import BandwidthLimiter
from replication.fetch.sources import BlobRequest
from replication.peers.client import PeerClient
from replication.peers.delta_source import PeerDeltaSource
from replication.peers.inventory import CacheIndex
from replication.placement.bases import find_bases
from replication.placement.scan import is_denied
from replication.stores import BlobDenied, BlobStore, StoreFailed


class BlobLocations(CacheIndex):
    """The recorded locations of blobs, and the `advertised` ones once gossip has opened the inventory."""

    def __init__(self, local_store: StoreId, metadata: ReaderPool) -> None:
        self.advertised = CacheIndex()
        self._local_store = local_store
        self._metadata = metadata

    def locations(self, digest: Digest) -> Sequence[StoreId]:
        """Return the other stores that have the blob, with the recorded ones first."""
        recorded: list[StoreId] = []
        with suppress(ConsensusError, sqlite.Error):
            recorded = self._metadata.read_blocking(lambda txn: txn.blob_locations(digest))
        return [store for store in (*recorded, *self.advertised.locations(digest)) if store != self._local_store]

    def record_stored(self, digest: Digest) -> None:
        """Advertise a newly cached blob. If the inventory is not open yet, a later scan finds the blob."""
        self.advertised.record_stored(digest)

    def report_missing(self, store: StoreId, digest: Digest) -> None:
        """Remove a wrong advertisement."""
        self.advertised.report_missing(store, digest)


def may_be_needed(metadata: ReaderPool, data_dir: Path, digest: Digest) -> bool:
    """Return False if a blob has left all repositories, or was purged here. An unknown one may be in a push."""
    with suppress(ConsensusError, sqlite.Error):
        unlinked, unknown = metadata.read_blocking(lambda txn: unlinked_and_unknown_blobs(txn, [digest]))
        if not unknown:
            return not unlinked
    return not was_purged(data_dir, digest)


def check_residency(region: str, metadata: ReaderPool, digest: Digest) -> None:
    """Raise BlobDenied if a residency rule now denies the blob in the region, or StoreFailed if that is unknown."""
    try:
        denied = metadata.read_blocking(lambda txn: is_denied(txn, region, digest))
    except (ConsensusError, sqlite.Error) as error:
        raise StoreFailed(f"cannot read the residency rules for the blob: {error}") from error
    if denied:
        raise BlobDenied(f"a residency rule of the replication policy does not allow {digest} in region {region}")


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
