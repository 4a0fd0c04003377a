"""Looks up a blob's current locations and residency, which may have changed since its fetch was planned."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from consensus.errors import ConsensusError
from consensus.model.names import Digest, StoreId
from consensus.state.read.gc_queries import unlinked_and_unknown_blobs
from consensus.state.read.view import ReadTxn, StateReader
from consensus.system import sqlite
from node.storage.purge_markers import was_purged
from replication.peers.inventory import CacheIndex
from replication.placement.scan import is_denied
from replication.stores import BlobDenied, StoreFailed


class BlobLocations:
    """Runs short queries on the metadata in a directory. It must be used from a single event loop."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._reader: StateReader | None = None

    def read_blocking[T](self, function: Callable[[ReadTxn], T]) -> T:
        """Run `function` in one read transaction and return its result.

        Raises:
            ConsensusError, sqlite.Error: the metadata could not be read.
        """
        if self._reader is None:  # Opened lazily, because the metadata server may create the database later.
            self._reader = StateReader(self._directory)
        return self._reader.read_blocking(function)

    def close(self) -> None:
        """Close the database. This is idempotent."""
        if self._reader:
            self._reader.close()


class CombinedCacheIndex:
    """A CacheIndex that returns both the recorded and the advertised locations of a blob.

    Gossip covers only the locations that the metadata does not record. `local_store` is this node's store.
    """

    def __init__(self, local_store: StoreId, metadata: BlobLocations, cache_index: CacheIndex) -> None:
        self._local_store = local_store
        self._metadata = metadata
        self._cache_index = cache_index
        self.record_stored = cache_index.record_stored
        self.report_missing = cache_index.report_missing

    def locations(self, digest: Digest) -> Sequence[StoreId]:
        """Return the other stores that have the blob, with the recorded ones first."""
        recorded: list[StoreId] = []
        with suppress(ConsensusError, sqlite.Error):
            recorded = self._metadata.read_blocking(lambda txn: txn.blob_locations(digest))
        return [store for store in (*recorded, *self._cache_index.locations(digest)) if store != self._local_store]


def may_be_needed(metadata: BlobLocations, data_dir: Path, digest: Digest) -> bool:
    """Return False if a blob has left all repositories, or is unknown and has been purged from this node.

    Any other unknown blob can be a durable push that is in progress.
    """
    with suppress(ConsensusError, sqlite.Error):
        unlinked, unknown = metadata.read_blocking(lambda txn: unlinked_and_unknown_blobs(txn, [digest]))
        if not unknown:
            return not unlinked
    return not was_purged(data_dir, digest)


def check_residency(region: str, metadata: BlobLocations, digest: Digest) -> None:
    """Check that the current metadata allows the blob in the region.

    This applies to every download, whatever started it. A residency rule can be added while a blob is in flight, and
    the source may not have applied the rule yet.

    Raises:
        BlobDenied: a residency rule denies the blob in the region.
        StoreFailed: the metadata could not be read.
    """
    try:
        denied = metadata.read_blocking(lambda txn: is_denied(txn, region, digest))
    except (ConsensusError, sqlite.Error) as error:
        raise StoreFailed(f"cannot read the residency rules for the blob: {error}") from error
    if denied:
        raise BlobDenied(f"a residency rule of the replication policy does not allow {digest} in region {region}")
