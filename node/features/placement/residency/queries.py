"""The queries that find the blobs which residency rules deny to a region."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from consensus.model.names import StoreId
from consensus.state.read.gc_queries import BlobInStore, last_with_prefix
from consensus.state.read.view import ReadTxn
from node.features.placement.copies.queries import repository_names
from replication.placement.rules import denied_regions

_ONLY_IN_REPOSITORIES = (
    "SELECT digest, EXISTS (SELECT 1 FROM blob_locations h WHERE h.blob = b.id AND h.store ="
    " (SELECT id FROM stores WHERE name = ?)) FROM blobs b WHERE digest BETWEEN ? AND ?"
    " AND (SELECT min(l.repository IN (SELECT value FROM json_each(?))) FROM links l WHERE l.blob = b.id)"
)
_SHARED = (
    "WITH own AS (SELECT l.repository, l.blob FROM links l CROSS JOIN blobs b ON b.id = l.blob"
    " WHERE l.repository IN (SELECT value FROM json_each(?1)) AND b.size_bytes > 2),"
    " shared AS (SELECT blob, min(repository) AS other FROM links WHERE blob IN (SELECT blob FROM own)"
    " AND +repository IN (SELECT value FROM json_each(?2)) GROUP BY blob)"
    " SELECT repository, min(other), count(other) = count(*) FROM own LEFT JOIN shared USING (blob)"
    " GROUP BY repository HAVING count(other)"
)


class SharedBlobs(NamedTuple):
    """The id of one repository with which another one shares blobs, and whether all of its blobs are shared."""

    other_id: int
    is_all: bool


def shared_blobs(txn: ReadTxn, ids: Sequence[int], other_ids: Sequence[int]) -> dict[int, SharedBlobs]:
    """Return those of the repositories `ids` that share a blob with one of the others. The blob `{}` does not count."""
    rows = txn.query(_SHARED, str(list(ids)), str(list(other_ids)))
    return {repository_id: SharedBlobs(other_id, bool(is_all)) for repository_id, other_id, is_all in rows}


def denied_repository_ids(txn: ReadTxn, region: str) -> list[int]:
    """Return the ids of the repositories that are denied to the region, including those without a manifest."""
    policy = txn.policy().policy
    if region not in policy.restricted_regions:
        return []
    rows = repository_names(txn).items()
    return [repository_id for repository_id, name in rows if region in denied_regions(policy, name)]


def blobs_only_in(txn: ReadTxn, repository_ids: Sequence[int], store: StoreId, prefix: bytes) -> list[BlobInStore]:
    """Return the blobs of these repositories that no other one has, and whose packed digests start with `prefix`."""
    ids_json = msgspec.json.encode(repository_ids).decode()
    rows = txn.query(_ONLY_IN_REPOSITORIES, store, prefix, last_with_prefix(prefix), ids_json)
    return [BlobInStore(packed, bool(is_recorded), is_linked=True) for packed, is_recorded in rows]
