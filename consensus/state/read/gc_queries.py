"""Paginated queries for jobs that scan all blobs, such as garbage collection.

Each query sees a single read transaction. Any change based on its result goes through the log, where the handlers in
`consensus.state.apply.gc` check the conditions again.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from consensus.model.names import Digest, RepositoryName, StoreId
from consensus.state.commands.base import MAX_TIME_MS
from consensus.state.read import queries
from consensus.state.read.rows import in_chunks
from consensus.state.read.view import ReadTxn

GRACE_MARGIN_SECONDS = 60.0  # Margin for a push that overruns its deadline, and for the log lagging behind the push.
LinkCursor = tuple[int, int]  # Repository id and blob id: a position in the scan order of links.
START: LinkCursor = (0, 0)
UNLINKED_KEEP_MS = 30 * 24 * 3600 * 1000


class RecordedBlob(NamedTuple):
    """A blob in the state, and whether a given store is recorded as one of its locations."""

    blob_id: int
    digest: Digest
    size_bytes: int
    in_store: bool


class MarkedBlob(NamedTuple):
    """A blob that is marked for garbage collection in a repository."""

    cursor: LinkCursor
    repository: RepositoryName
    digest: Digest


class BlobCursor(NamedTuple):
    """A position in a node's state, from which a job follows the changes to blobs by their mod indexes."""

    generation: int
    applied: int

    @classmethod
    def at(cls, txn: ReadTxn) -> BlobCursor:
        """Return the position that the transaction sees."""
        return cls(txn.generation, txn.applied)

    def can_resume(self, txn: ReadTxn) -> bool:
        """Return whether mod indexes show every blob that has since changed its locations or its being linked at all.

        If not, as after the installation of a snapshot, the caller must read all blobs again.
        """
        return txn.generation == self.generation and txn.applied >= self.applied


class BlobInStore(NamedTuple):
    """A packed digest, whether a given store is a recorded location of its blob, and whether a repository has it."""

    packed: bytes
    is_recorded: bool
    is_linked: bool


def blobs_with_prefix(txn: ReadTxn, store: StoreId, prefix: bytes) -> list[BlobInStore]:
    """Return all blobs whose packed digest starts with `prefix`."""
    query = (
        "SELECT digest, EXISTS (SELECT 1 FROM blob_locations h WHERE h.blob = b.id AND h.store ="
        " (SELECT id FROM stores WHERE name = ?)), EXISTS (SELECT 1 FROM links l WHERE l.blob = b.id)"
        " FROM blobs b WHERE digest BETWEEN ? AND ?"
    )
    return list(map(BlobInStore._make, txn.query(query, store, prefix, last_with_prefix(prefix))))


def last_with_prefix(prefix: bytes) -> bytes:
    """Return an upper bound of the packed digests that start with `prefix`, which is below all later ones."""
    return prefix + b"\xff" * 64


def changed_prefixes(txn: ReadTxn, after: int, length: int, limit: int) -> set[bytes] | None:
    """Return the first `length` bytes of the packed digests of the blobs that changed after the log index `after`.

    The result is None if more than `limit` blobs have changed.
    """
    rows = txn.query("SELECT substr(digest, 1, ?) FROM blobs WHERE mod_index > ? LIMIT ?", length, after, limit + 1)
    if len(rows) > limit:
        return None
    return {prefix for (prefix,) in rows}


def recorded_blobs(txn: ReadTxn, store: StoreId, after: int, limit: int) -> list[RecordedBlob]:
    """Return up to `limit` blobs whose id is greater than `after`."""
    rows = txn.query(queries.BLOBS, store, after, limit)
    return [
        RecordedBlob(blob_id, Digest.from_bytes(packed), size, bool(in_store))
        for blob_id, packed, size, in_store in rows
    ]


def newest_blob_in_store(txn: ReadTxn, store: StoreId, among: int) -> Digest | None:
    """Return the newest of the last `among` blobs that is recorded in a store and belongs to a repository."""
    query = (
        "SELECT digest FROM blobs b WHERE id > (SELECT max(id) FROM blobs) - ?"
        " AND EXISTS (SELECT 1 FROM links WHERE blob = b.id) AND EXISTS (SELECT 1 FROM blob_locations"
        " WHERE blob = b.id AND store = (SELECT id FROM stores WHERE name = ?)) ORDER BY id DESC LIMIT 1"
    )
    rows = txn.query(query, among, store)
    return Digest.from_bytes(rows[0][0]) if rows else None


def orphaned_blobs(txn: ReadTxn, store: StoreId, after: int, limit: int) -> tuple[list[Digest], int | None]:
    """Scan up to `limit` blobs whose id is greater than `after` for orphans.

    An orphan is a blob that the store has and that is linked to no repository. Returns the orphans and the next value
    of `after`, which is None at the end of the scan.
    """
    rows = txn.query(queries.ORPHANS, store, after, limit)
    orphans = [Digest.from_bytes(packed) for _, packed in rows if packed]
    if len(rows) < limit:
        return orphans, None
    last_id, _ = rows[-1]
    return orphans, last_id


def marked_blobs(txn: ReadTxn, before_ms: int, after: LinkCursor, limit: int) -> list[MarkedBlob]:
    """Return up to `limit` links that follow the cursor `after` and were marked at or before `before_ms`."""
    return [
        MarkedBlob((repository, blob), RepositoryName(name), Digest.from_bytes(packed))
        for repository, blob, name, packed in txn.query(queries.MARKED, *after, before_ms, limit)
    ]


def has_expired_manifests(txn: ReadTxn, before_ms: int) -> bool:
    """Return whether any manifest or tag that was removed at or before `before_ms` is still kept.

    The result is also true if `ExpireManifests` has an unlinked blob to examine.
    """
    query = "SELECT 1 FROM unlinked_blobs WHERE time_ms <= ? LIMIT 1"
    if txn.query(query, before_ms - UNLINKED_KEEP_MS):
        return True
    query = "SELECT 1 FROM repository_deletions WHERE time_ms <= ? LIMIT 1"
    if txn.query(query, before_ms):
        return True
    query = "SELECT 1 FROM removed_tags WHERE removed_ms <= ? LIMIT 1"
    if txn.query(query, before_ms):
        return True
    return bool(txn.query("SELECT 1 FROM deleted_manifests WHERE time_ms <= ? LIMIT 1", before_ms))


def is_marked(txn: ReadTxn, repository: RepositoryName, digest: Digest, before_ms: int = MAX_TIME_MS) -> bool:
    """Return whether the blob is marked in the repository, with a mark made at or before `before_ms`."""
    return bool(txn.query(queries.IS_MARKED, repository.value, digest.packed, before_ms))


def grace_seconds(txn: ReadTxn, keep_seconds: float) -> float:
    """Return how long an unreferenced blob is kept.

    This is `keep_seconds`, extended if necessary to outlast the longest time that a durable push can wait.
    """
    policy = txn.policy().policy
    rules = [rule for rule in (*policy.durability, *policy.project_durability) if rule.wait_on_push]
    return max([keep_seconds, *(rule.deadline_seconds + GRACE_MARGIN_SECONDS for rule in rules)])


def unlinked_and_unknown_blobs(txn: ReadTxn, digests: Sequence[Digest]) -> tuple[list[Digest], list[Digest]]:
    """Return the digests that are linked to no repository, and the digests that the state does not know at all."""
    packed = {digest.packed: digest for digest in digests}
    keys = [*packed]
    linked = dict[bytes, int]()
    for statement, parameters in in_chunks(queries.ARE_LINKED, (), keys):
        linked.update(txn.query(statement, *parameters))

    unlinked = [packed[key] for key in keys if linked.get(key) == 0]
    unknown = [packed[key] for key in keys if key not in linked]
    return unlinked, unknown


def recorded_sizes(txn: ReadTxn, digests: Sequence[Digest]) -> dict[Digest, int]:
    """Return the size in bytes of each of the blobs that the state knows."""
    rows = txn.unobserved_rows_in(
        "SELECT digest, size_bytes FROM blobs WHERE digest IN", [digest.packed for digest in digests]
    )
    return {Digest.from_bytes(packed): size_bytes for packed, size_bytes in rows}


def blobs_purged_with(txn: ReadTxn, digest: Digest, limit: int) -> list[Digest]:
    """Return the last `limit` blobs that were purged from the repositories from which `digest` was purged."""
    query = (
        "SELECT digest FROM events WHERE type = 'blob.purged' AND repository IN (SELECT repository FROM events"
        " WHERE type IN ('blob.purged', 'manifest.purged') AND digest = ?) ORDER BY cursor DESC LIMIT ?"
    )
    return [Digest.from_bytes(packed) for (packed,) in txn.query(query, digest.packed, limit)]
